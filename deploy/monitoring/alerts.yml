# Alerts for Prometheus; the scrape job is called `smtpmesh`. alerts_test.yml fires each of them.
# The order of the rules matters: each reads what those above it have recorded.
# Most alerts show the findings of `smtpmesh health`, with their levels. The others watch trends and the scrape itself.
groups:
- name: smtpmesh
  rules:
  # The findings of all nodes, merged as `smtpmesh health --everywhere` does: the worst level counts.
  - record: smtpmesh:finding
    expr: >-
      max by (cause, subject, level) (smtpmesh_finding{level="critical"})
      or on (cause, subject) max by (cause, subject, level) (smtpmesh_finding{level="warning"})
      or on (cause, subject) max by (cause, subject, level) (smtpmesh_finding)
  # The targets whose node has left or was forgotten. The rule reads itself, to remember them until they answer again.
  - record: smtpmesh:departed
    expr: >-
      max by (instance) (up{job="smtpmesh"} == 0) and on (instance)
      (smtpmesh:departed or (last_over_time(smtpmesh_build_info[7d]) and on (node_id) smtpmesh_gossip_departed))
  # The findings that only their own node can see. The rule reads itself, to remember them while that node is down.
  - record: smtpmesh:own_finding
    expr: >-
      smtpmesh_finding{level!="note",cause=~"overloaded|queue-fails|low-headroom|replies-overdue|state-file|link-down|mail-waits|mail-refused|damaged-mail|damaged-copies|one-copy|cluster-certificate|mail-certificate|renewal-fails|file-unusable|reload-refused|would-not-start"}
      or (smtpmesh:own_finding and on (instance) (up{job="smtpmesh"} == 0 unless on (instance) smtpmesh:departed))
  # The findings whose alerts fire.
  - record: smtpmesh:firing
    expr: 'max by (cause, subject, level) (ALERTS{alertname=~"Smtpmesh.*",alertstate="firing",level=~"warning|critical",subject!=""})'
  # What the alerts show: the findings, and those that have fired and have since got worse or out of sight.
  # So an alert goes on while its finding is critical, while its node is down, and while a failure of its subject hides it.
  - record: smtpmesh:trouble
    expr: >-
      smtpmesh:finding
      or (smtpmesh:firing and on (cause, subject) smtpmesh:finding{level="critical"})
      or (smtpmesh:firing and on (cause, subject, level) smtpmesh:own_finding)
      or (smtpmesh:firing{cause!~"node-unreachable|node-stopped|cut-off"} unless on (cause, subject) smtpmesh:finding{level!="note"}) and on (subject)
      smtpmesh:finding{cause=~"exit-down|exit-refusing|exit-hangs|exit-set-aside|overloaded|queue-fails|node-unreachable|node-stopped|takeover-unclear",level!="note"}
  # The smart hosts that refuse all mail only because of a rate, as they may during a campaign.
  - record: smtpmesh:rate_limited
    expr: >-
      max by (subject) (smtpmesh_finding_rate_limit)
      unless on (subject) (smtpmesh_finding{cause="exit-refusing"} unless on (instance, subject) smtpmesh_finding_rate_limit)
  - alert: SmtpmeshDown
    # A node does not answer Prometheus, and has neither left the cluster nor been forgotten.
    expr: 'up{job="smtpmesh"} == 0 unless on (instance) smtpmesh:departed'
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.instance }} does not answer'
      description: 'Its mail waits on its disk. systemctl status smtpmesh'
  - alert: SmtpmeshRefusesMail
    expr: 'smtpmesh:trouble{cause=~"overloaded|queue-fails",level!="note"}'
    for: 1m
    labels: &level {severity: '{{ $labels.level }}'}
    annotations: &finding
      summary: '{{ $labels.cause }}: {{ $labels.subject }}'
      description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#{{ $labels.cause }} says what to do.'
  - alert: SmtpmeshAllDrained
    # The wait allows for an upgrade of the only node.
    expr: 'smtpmesh:trouble{cause=~"all-drained",level!="note"}'
    for: 10m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshDiskFullSoon
    # Less than 5 GB are free, and at the rate of the last hour the disk is full within a day.
    expr: >-
      smtpmesh_disk_free_bytes < 5e9 and predict_linear(smtpmesh_disk_free_bytes[1h], 24 * 3600) < 0
      or max without (alertname, alertstate, severity) (ALERTS{alertname="SmtpmeshDiskFullSoon",alertstate="firing"})
      and on (instance) smtpmesh:own_finding{cause=~"overloaded|queue-fails"}
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'The disk of {{ $labels.instance }} is full within a day'
      description: 'smtpmesh queue shows what waits.'
  - alert: SmtpmeshMailWaits
    expr: 'smtpmesh:trouble{cause=~"mail-waits|events-wait",level!="note"}'
    for: 5m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshQueueGrows
    # More than 1,000 deliveries of a route wait and their number grows, while no failed exit stops mail.
    expr: >-
      sum by (class) (smtpmesh_queue_deliveries) > 1000 and sum by (class) (deriv(smtpmesh_queue_deliveries[15m])) > 0 unless on () smtpmesh:finding{cause=~"exit-.*|no-path|link-down",level="critical"}
      or max without (alertname, alertstate, severity) (ALERTS{alertname="SmtpmeshQueueGrows",alertstate="firing"})
      and on () smtpmesh:finding{cause=~"exit-.*|no-path|link-down",level="critical"}
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'The queue of route {{ $labels.class }} grows'
      description: 'More mail comes than its next hops take. smtpmesh routes'
  - alert: SmtpmeshSmartHostDown
    # The hosts whose failure stops mail make one alert together.
    # Once the alert fires, it ignores nodes that show the host as up, since a node does so after each restart.
    expr: >-
      max by (level) (smtpmesh:finding{cause=~"exit-down|exit-refusing",level="critical"})
      or (smtpmesh:trouble{cause=~"exit-down|exit-refusing",level="warning"}
      unless on (subject) (label_replace(smtpmesh_next_hop_up{next_hop=~"host:.*"} == 1, "subject", "$1", "name", "(.*)")
      unless on (subject) ALERTS{alertname="SmtpmeshSmartHostDown",alertstate="firing"})
      unless on (cause, subject) (smtpmesh:finding{cause="exit-refusing"} and on (subject) smtpmesh:rate_limited))
    for: 2m
    labels: *level
    annotations:
      summary: >-
        {{ if $labels.subject }}{{ $labels.cause }}: {{ $labels.subject }}{{ else }}No way out for mail
        {{- range query "smtpmesh:finding{cause=~'exit-down|exit-refusing',level='critical'}" | sortByLabel "subject" -}}
        ; {{ .Labels.cause }}: {{ .Labels.subject }}{{ end }}{{ end }}
      description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call says what to do.'
  - alert: SmtpmeshSmartHostUnreachable
    # Other nodes still used the host when the alert began.
    expr: >-
      smtpmesh:trouble{cause=~"exit-down|exit-refusing",level="warning"}
      and on (subject) (label_replace(smtpmesh_next_hop_up{next_hop=~"host:.*"} == 1, "subject", "$1", "name", "(.*)")
      unless on (subject) ALERTS{alertname="SmtpmeshSmartHostDown",alertstate="firing"}
      or ALERTS{alertname="SmtpmeshSmartHostUnreachable",alertstate="firing"})
      unless on (cause, subject) (smtpmesh:finding{cause="exit-refusing"} and on (subject) smtpmesh:rate_limited)
    for: 10m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshSmartHostRateLimit
    # The host refuses all mail because of a rate, and accepts none from any node.
    expr: >-
      smtpmesh:trouble{cause="exit-refusing",level="warning"}
      and on (subject) (smtpmesh:rate_limited or ALERTS{alertname="SmtpmeshSmartHostRateLimit",alertstate="firing"})
      unless on (subject) label_replace(rate(smtpmesh_attempts_total{outcome="accepted"}[3m]) > 0, "subject", "$1", "next_hop", "host:(.*)")
    for: 15m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshThrottled
    expr: 'smtpmesh:trouble{cause=~"throttled",level="warning"}'
    for: 1h
    labels: *level
    annotations: *finding
  - alert: SmtpmeshCanaryMailbox
    expr: 'smtpmesh:trouble{cause=~"canary-mailbox",level="warning"}'
    for: 15m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshAttemptsFail
    # More than one attempt in five fails at a next hop that has no finding.
    expr: >-
      sum by (next_hop) (rate(smtpmesh_attempts_total{outcome!="accepted",next_hop!~"peer:.*"}[10m])) > 0.2 * sum by (next_hop) (rate(smtpmesh_attempts_total[10m])) unless on (next_hop) (label_replace(smtpmesh:finding{cause=~"exit-.*"}, "next_hop", "host:$1", "subject", "(.*)") or label_replace(smtpmesh:finding{cause="domain-unreachable"}, "next_hop", "mx:$1", "subject", "(.*)"))
      or max without (alertname, alertstate, severity) (ALERTS{alertname="SmtpmeshAttemptsFail",alertstate="firing"})
      and on (next_hop) label_replace(smtpmesh:finding{cause=~"exit-.*",level!="note"}, "next_hop", "host:$1", "subject", "(.*)")
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'One attempt in five fails at {{ $labels.next_hop }}'
      description: 'smtpmesh queue shows its replies.'
  - alert: SmtpmeshMailIsLate
    # More than 5 % of a smart host's mail takes over five minutes from acceptance to delivery. With direct delivery, where greylisting is usual, half of the mail does.
    expr: >-
      histogram_quantile(0.95, sum by (exit, le) (rate(smtpmesh_delivery_delay_seconds_bucket{exit!="mx"}[10m]))) > 300
      or histogram_quantile(0.5, sum by (exit, le) (rate(smtpmesh_delivery_delay_seconds_bucket{exit="mx"}[10m]))) > 300
      or max without (alertname, alertstate, severity) (ALERTS{alertname="SmtpmeshMailIsLate",alertstate="firing"})
      and on (exit) label_replace(smtpmesh:finding{cause=~"exit-.*",level!="note"}, "exit", "$1", "subject", "(.*)")
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'Mail through {{ $labels.exit }} takes more than five minutes'
      description: 'The charts of smtpmesh web show since when, and which mail.'
  - alert: SmtpmeshCanariesAreSlow
    # Half of the canaries through a smart host need more than five minutes to come back, although the host accepts them at once.
    expr: 'histogram_quantile(0.5, sum by (exit, le) (rate(smtpmesh_canary_round_trip_seconds_bucket[30m]))) > 300'
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'Canaries through {{ $labels.exit }} take more than five minutes'
      description: 'The provider or the mailbox delays mail; smtpmesh docs on-call#canary-late says what to do.'
  - alert: SmtpmeshMailIsRefused
    # More than about 5 % of a node's deliveries fail permanently.
    expr: 'rate(smtpmesh_deliveries_failed_total[15m]) > 0.05 * (rate(smtpmesh_deliveries_relayed_total[15m]) + 0.1)'
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} gets permanent refusals for more than 5 % of its mail'
      description: 'A blocklist, or a list of old addresses.'
  - alert: SmtpmeshMembersUnreachable
    expr: 'smtpmesh:trouble{cause=~"node-unreachable|cut-off|node-stopped",level!="note"} unless smtpmesh:trouble{cause="node-stopped",level="warning"}'
    for: 5m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshRedundancyLost
    # The wait allows for a restart.
    expr: 'smtpmesh:trouble{cause=~"node-stopped|one-copy|copies-stay",level="warning"}'
    for: 10m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshSessionsMissing
    # A node has fewer gossip sessions than it needs, although no node is reported unreachable.
    expr: >-
      smtpmesh_gossip_sessions < smtpmesh_gossip_sessions_wanted unless on () smtpmesh:finding{cause=~"node-unreachable|cut-off"}
      or max without (alertname, alertstate, severity) (ALERTS{alertname="SmtpmeshSessionsMissing",alertstate="firing"})
      and on () smtpmesh:finding{cause=~"node-unreachable|cut-off"}
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} lacks gossip sessions'
      description: 'It cannot reach other nodes. smtpmesh nodes'
  - alert: SmtpmeshOrderForgotten
    expr: 'smtpmesh:finding{cause=~"draining|pinned|host-drained",level="note"}'
    for: 12h
    labels: {severity: info}
    annotations: *finding
  - alert: SmtpmeshConfigurationDiffers
    expr: 'smtpmesh:trouble{cause=~"reload-refused|restart-needed|configuration-differs|link-unmatched|drains-differ",level!="note"}'
    for: 30m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshCertificateEnds
    expr: 'smtpmesh:trouble{cause=~"cluster-certificate",level!="note"}'
    for: 1h
    labels: *level
    annotations: *finding
  - alert: SmtpmeshMailCertificateEnds
    expr: 'smtpmesh:trouble{cause=~"mail-certificate",level!="note"}'
    for: 10m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshFileUnusable
    expr: 'smtpmesh:trouble{cause=~"file-unusable",level!="note"}'
    for: 5m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshSenderAboveLimit
    expr: 'smtpmesh:trouble{cause=~"sender-above-limit",level!="note"}'
    for: 0m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshSenderMailHeld
    expr: 'smtpmesh:trouble{cause=~"sender-mail-held",level!="note"}'
    for: 15m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshSenderStopForgotten
    expr: 'smtpmesh:finding{cause=~"sender-stopped",level="note"}'
    for: 12h
    labels: {severity: info}
    annotations: *finding
  - alert: SmtpmeshDamagedMail
    expr: 'smtpmesh:trouble{cause=~"damaged-mail",level!="note"}'
    for: 0m
    labels: *level
    annotations: *finding
  - alert: SmtpmeshTooSlow
    # The timers of a node run more than half a second late, because it has too little CPU time.
    expr: 'smtpmesh_gossip_timer_lag_seconds > 0.5'
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: '{{ $labels.instance }} runs {{ $value }} s late'
      description: 'It has too little CPU time.'
  - alert: SmtpmeshFinding
    # Every other warning and critical finding.
    expr: 'smtpmesh:trouble{level!="note",cause!~"exit-down|exit-refusing|overloaded|queue-fails|mail-waits|events-wait|node-unreachable|cut-off|node-stopped|reload-refused|restart-needed|configuration-differs|link-unmatched|drains-differ|cluster-certificate|mail-certificate|file-unusable|sender-above-limit|sender-mail-held|damaged-mail|all-drained"} unless smtpmesh:trouble{cause=~"throttled|canary-mailbox|one-copy|copies-stay",level="warning"}'
    for: 2m
    labels: *level
    annotations: *finding
