# Each alert fired by its fault, and all silent over 14 hours of ordinary mail:
#   promtool test rules deploy/monitoring/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 2m
tests:
- name: SmtpmeshDown
  interval: 1m
  input_series:
  - {series: 'up{job="smtpmesh",instance="mx1"}', values: '1x5 0x10'}
  # mx2 has left. The others stop saying so when its records expire.
  - {series: 'up{job="smtpmesh",instance="mx2"}', values: '1x2 0x30'}
  - {series: 'smtpmesh_build_info{instance="mx2",node_id="22"}', values: '1x2'}
  - {series: 'smtpmesh_gossip_departed{instance="mx1",node_id="22"}', values: '_ _ _ 1x1 stale'}
  alert_rule_test:
  - eval_time: 12m
    alertname: SmtpmeshDown
    exp_alerts:
    - exp_labels: {severity: critical, job: 'smtpmesh', instance: 'mx1'}
      exp_annotations:
        summary: 'mx1 does not answer'
        description: 'Its mail waits on its disk. systemctl status smtpmesh'
- name: SmtpmeshRefusesMail
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="overloaded",subject="mx1",level="critical",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshRefusesMail
    exp_alerts:
    - exp_labels: {severity: critical, cause: overloaded, subject: mx1, level: critical}
      exp_annotations:
        summary: 'overloaded: mx1'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#overloaded says what to do.'
- name: SmtpmeshAllDrained
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="all-drained",subject="cluster",level="critical",instance="mx1"}', values: '1x90'}
  alert_rule_test:
  - {eval_time: 9m, alertname: SmtpmeshAllDrained, exp_alerts: []}
  - {eval_time: 9m, alertname: SmtpmeshFinding, exp_alerts: []}
  - eval_time: 15m
    alertname: SmtpmeshAllDrained
    exp_alerts:
    - exp_labels: {severity: critical, cause: all-drained, subject: cluster, level: critical}
      exp_annotations:
        summary: 'all-drained: cluster'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#all-drained says what to do.'
- name: SmtpmeshDiskFullSoon
  interval: 1m
  input_series:
  - {series: 'smtpmesh_disk_free_bytes{instance="mx1"}', values: '4000000000-10000000x90'}
  alert_rule_test:
  - eval_time: 80m
    alertname: SmtpmeshDiskFullSoon
    exp_alerts:
    - exp_labels: {severity: warning, instance: 'mx1'}
      exp_annotations:
        summary: 'The disk of mx1 is full within a day'
        description: 'smtpmesh queue shows what waits.'
- name: SmtpmeshMailWaits
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="mail-waits",subject="default",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshMailWaits
    exp_alerts:
    - exp_labels: {severity: warning, cause: mail-waits, subject: default, level: warning}
      exp_annotations:
        summary: 'mail-waits: default'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#mail-waits says what to do.'
- name: SmtpmeshQueueGrows
  interval: 1m
  input_series:
  - {series: 'smtpmesh_queue_deliveries{class="default",instance="mx1"}', values: '900+50x60'}
  alert_rule_test:
  - eval_time: 50m
    alertname: SmtpmeshQueueGrows
    exp_alerts:
    - exp_labels: {severity: warning, class: 'default'}
      exp_annotations:
        summary: 'The queue of route default grows'
        description: 'More mail comes than its next hops take. smtpmesh routes'
- name: SmtpmeshSmartHostDown
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="exit-down",subject="a",level="critical",instance="mx1"}', values: '1x20'}
  - {series: 'smtpmesh_finding{cause="exit-down",subject="a",level="warning",instance="mx2"}', values: '1x20'}
  - {series: 'smtpmesh_finding{cause="exit-refusing",subject="b",level="critical",instance="mx1"}', values: '1x20'}
  alert_rule_test:
  - eval_time: 12m
    alertname: SmtpmeshSmartHostDown
    exp_alerts:
    - exp_labels: {severity: critical, level: critical}
      exp_annotations:
        summary: 'No way out for mail; exit-down: a; exit-refusing: b'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call says what to do.'
- name: SmtpmeshSmartHostUnreachable
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="exit-down",subject="a",level="warning",instance="mx1"}', values: '1x900'}
  - {series: 'smtpmesh_next_hop_up{next_hop="host:a",name="a",instance="mx2"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 20m
    alertname: SmtpmeshSmartHostUnreachable
    exp_alerts:
    - exp_labels: {severity: warning, cause: exit-down, subject: a, level: warning}
      exp_annotations:
        summary: 'exit-down: a'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#exit-down says what to do.'
- name: SmtpmeshSmartHostRateLimit
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="exit-refusing",subject="a",level="warning",instance="mx1"}', values: '1x90'}
  - {series: 'smtpmesh_finding_rate_limit{subject="a",instance="mx1"}', values: '1x90'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshSmartHostRateLimit
    exp_alerts:
    - exp_labels: {severity: warning, cause: exit-refusing, subject: a, level: warning}
      exp_annotations:
        summary: 'exit-refusing: a'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#exit-refusing says what to do.'
- name: SmtpmeshThrottled
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="throttled",subject="a",level="warning",instance="mx1"}', values: '1x90'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshThrottled
    exp_alerts:
    - exp_labels: {severity: warning, cause: throttled, subject: a, level: warning}
      exp_annotations:
        summary: 'throttled: a'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#throttled says what to do.'
- name: SmtpmeshCanaryMailbox
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="canary-mailbox",subject="canary",level="warning",instance="mx1"}', values: '1x90'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshCanaryMailbox
    exp_alerts:
    - exp_labels: {severity: warning, cause: canary-mailbox, subject: canary, level: warning}
      exp_annotations:
        summary: 'canary-mailbox: canary'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#canary-mailbox says what to do.'
- name: SmtpmeshAttemptsFail
  interval: 1m
  input_series:
  - {series: 'smtpmesh_attempts_total{next_hop="host:a",outcome="accepted",instance="mx1"}', values: '0+60x60'}
  - {series: 'smtpmesh_attempts_total{next_hop="host:a",outcome="timeout",instance="mx1"}', values: '0+30x60'}
  alert_rule_test:
  - eval_time: 40m
    alertname: SmtpmeshAttemptsFail
    exp_alerts:
    - exp_labels: {severity: warning, next_hop: 'host:a'}
      exp_annotations:
        summary: 'One attempt in five fails at host:a'
        description: 'smtpmesh queue shows its replies.'
- name: SmtpmeshMailIsLate
  interval: 1m
  input_series:
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="a",le="300.0",instance="mx1"}', values: '0+90x60'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="a",le="900.0",instance="mx1"}', values: '0+100x60'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="a",le="+Inf",instance="mx1"}', values: '0+100x60'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="mx",le="300.0",instance="mx1"}', values: '0+90x60'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="mx",le="900.0",instance="mx1"}', values: '0+100x60'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="mx",le="+Inf",instance="mx1"}', values: '0+100x60'}
  alert_rule_test:
  - eval_time: 40m
    alertname: SmtpmeshMailIsLate
    exp_alerts:
    - exp_labels: {severity: warning, exit: a}
      exp_annotations:
        summary: 'Mail through a takes more than five minutes'
        description: 'The charts of smtpmesh web show since when, and which mail.'
- name: SmtpmeshCanariesAreSlow
  interval: 5m
  input_series:
  - {series: 'smtpmesh_canary_round_trip_seconds_bucket{exit="a",le="300.0",instance="mx1"}', values: '0x12'}
  - {series: 'smtpmesh_canary_round_trip_seconds_bucket{exit="a",le="900.0",instance="mx1"}', values: '0+1x12'}
  - {series: 'smtpmesh_canary_round_trip_seconds_bucket{exit="a",le="+Inf",instance="mx1"}', values: '0+1x12'}
  alert_rule_test:
  - eval_time: 50m
    alertname: SmtpmeshCanariesAreSlow
    exp_alerts:
    - exp_labels: {severity: warning, exit: a}
      exp_annotations:
        summary: 'Canaries through a take more than five minutes'
        description: 'The provider or the mailbox delays mail; smtpmesh docs on-call#canary-late says what to do.'
- name: SmtpmeshMailIsRefused
  interval: 1m
  input_series:
  - {series: 'smtpmesh_deliveries_relayed_total{instance="mx1"}', values: '0+60x60'}
  - {series: 'smtpmesh_deliveries_failed_total{instance="mx1"}', values: '0+10x60'}
  alert_rule_test:
  - eval_time: 50m
    alertname: SmtpmeshMailIsRefused
    exp_alerts:
    - exp_labels: {severity: warning, instance: 'mx1'}
      exp_annotations:
        summary: 'mx1 gets permanent refusals for more than 5 % of its mail'
        description: 'A blocklist, or a list of old addresses.'
- name: SmtpmeshMembersUnreachable
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="node-unreachable",subject="mx3",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshMembersUnreachable
    exp_alerts:
    - exp_labels: {severity: warning, cause: node-unreachable, subject: mx3, level: warning}
      exp_annotations:
        summary: 'node-unreachable: mx3'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#node-unreachable says what to do.'
- name: SmtpmeshRedundancyLost
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="node-stopped",subject="mx3",level="warning",instance="mx1"}', values: '1x90'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshRedundancyLost
    exp_alerts:
    - exp_labels: {severity: warning, cause: node-stopped, subject: mx3, level: warning}
      exp_annotations:
        summary: 'node-stopped: mx3'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#node-stopped says what to do.'
- name: SmtpmeshSessionsMissing
  interval: 1m
  input_series:
  - {series: 'smtpmesh_gossip_sessions{instance="mx1"}', values: '1x20'}
  - {series: 'smtpmesh_gossip_sessions_wanted{instance="mx1"}', values: '2x20'}
  alert_rule_test:
  - eval_time: 10m
    alertname: SmtpmeshSessionsMissing
    exp_alerts:
    - exp_labels: {severity: warning, instance: 'mx1'}
      exp_annotations:
        summary: 'mx1 lacks gossip sessions'
        description: 'It cannot reach other nodes. smtpmesh nodes'
- name: SmtpmeshOrderForgotten
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="draining",subject="mx1",level="note",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 13h
    alertname: SmtpmeshOrderForgotten
    exp_alerts:
    - exp_labels: {severity: info, cause: draining, subject: mx1, level: note}
      exp_annotations:
        summary: 'draining: mx1'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#draining says what to do.'
- name: SmtpmeshConfigurationDiffers
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="reload-refused",subject="mx1",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshConfigurationDiffers
    exp_alerts:
    - exp_labels: {severity: warning, cause: reload-refused, subject: mx1, level: warning}
      exp_annotations:
        summary: 'reload-refused: mx1'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#reload-refused says what to do.'
- name: SmtpmeshCertificateEnds
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="cluster-certificate",subject="mx1",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshCertificateEnds
    exp_alerts:
    - exp_labels: {severity: warning, cause: cluster-certificate, subject: mx1, level: warning}
      exp_annotations:
        summary: 'cluster-certificate: mx1'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#cluster-certificate says what to do.'
- name: SmtpmeshMailCertificateEnds
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="mail-certificate",subject="smtp",level="critical",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshMailCertificateEnds
    exp_alerts:
    - exp_labels: {severity: critical, cause: mail-certificate, subject: smtp, level: critical}
      exp_annotations:
        summary: 'mail-certificate: smtp'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#mail-certificate says what to do.'
- name: SmtpmeshFileUnusable
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="file-unusable",subject="smtp.crt",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshFileUnusable
    exp_alerts:
    - exp_labels: {severity: warning, cause: file-unusable, subject: smtp.crt, level: warning}
      exp_annotations:
        summary: 'file-unusable: smtp.crt'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#file-unusable says what to do.'
- name: SmtpmeshSenderAboveLimit
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="sender-above-limit",subject="senders",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshSenderAboveLimit
    exp_alerts:
    - exp_labels: {severity: warning, cause: sender-above-limit, subject: senders, level: warning}
      exp_annotations:
        summary: 'sender-above-limit: senders'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#sender-above-limit says what to do.'
- name: SmtpmeshSenderMailHeld
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="sender-mail-held",subject="senders",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshSenderMailHeld
    exp_alerts:
    - exp_labels: {severity: warning, cause: sender-mail-held, subject: senders, level: warning}
      exp_annotations:
        summary: 'sender-mail-held: senders'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#sender-mail-held says what to do.'
- name: SmtpmeshSenderStopForgotten
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="sender-stopped",subject="senders",level="note",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 13h
    alertname: SmtpmeshSenderStopForgotten
    exp_alerts:
    - exp_labels: {severity: info, cause: sender-stopped, subject: senders, level: note}
      exp_annotations:
        summary: 'sender-stopped: senders'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#sender-stopped says what to do.'
- name: SmtpmeshDamagedMail
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="damaged-mail",subject="mx1",level="warning",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 70m
    alertname: SmtpmeshDamagedMail
    exp_alerts:
    - exp_labels: {severity: warning, cause: damaged-mail, subject: mx1, level: warning}
      exp_annotations:
        summary: 'damaged-mail: mx1'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#damaged-mail says what to do.'
- name: SmtpmeshTooSlow
  interval: 1m
  input_series:
  - {series: 'smtpmesh_gossip_timer_lag_seconds{instance="mx1"}', values: '0.75x20'}
  alert_rule_test:
  - eval_time: 10m
    alertname: SmtpmeshTooSlow
    exp_alerts:
    - exp_labels: {severity: warning, instance: 'mx1'}
      exp_annotations:
        summary: 'mx1 runs 0.75 s late'
        description: 'It has too little CPU time.'
- name: SmtpmeshFinding
  interval: 1m
  input_series:
  - {series: 'smtpmesh_finding{cause="no-path",subject="default",level="critical",instance="mx1"}', values: '1x900'}
  alert_rule_test:
  - eval_time: 12m
    alertname: SmtpmeshFinding
    exp_alerts:
    - exp_labels: {severity: critical, cause: no-path, subject: default, level: critical}
      exp_annotations:
        summary: 'no-path: default'
        description: 'smtpmesh health --everywhere has the details; smtpmesh docs on-call#no-path says what to do.'
- name: ordinary mail
  interval: 1m
  input_series:
  - {series: 'up{job="smtpmesh",instance="mx1"}', values: '1x900'}
  - {series: 'smtpmesh_overloaded{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_queue_trouble{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_disk_free_bytes{instance="mx1"}', values: '9000000000x900'}
  - {series: 'smtpmesh_queue_oldest_age_seconds{class="default",instance="mx1"}', values: '2x900'}
  - {series: 'smtpmesh_queue_deliveries{class="default",instance="mx1"}', values: '20x900'}
  - {series: 'smtpmesh_next_hop_up{next_hop="host:a",name="a",instance="mx1"}', values: '1x900'}
  - {series: 'smtpmesh_attempts_total{next_hop="host:a",outcome="accepted",instance="mx1"}', values: '0+600x900'}
  - {series: 'smtpmesh_attempts_total{next_hop="host:a",outcome="message-refused",instance="mx1"}', values: '0+6x900'}
  - {series: 'smtpmesh_deliveries_relayed_total{instance="mx1"}', values: '0+600x900'}
  - {series: 'smtpmesh_deliveries_failed_total{instance="mx1"}', values: '0+6x900'}
  - {series: 'smtpmesh_gossip_members{state="unreachable",instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_gossip_sessions{instance="mx1"}', values: '2x900'}
  - {series: 'smtpmesh_gossip_sessions_wanted{instance="mx1"}', values: '2x900'}
  - {series: 'smtpmesh_draining{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_pinned_classes{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_configuration_reload_successful{instance="mx1"}', values: '1x900'}
  - {series: 'smtpmesh_configuration_restart_needed{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_certificate_expires_timestamp_seconds{instance="mx1"}', values: '70000000x900'}
  - {series: 'smtpmesh_certificate_expires_timestamp_seconds{kind="listener",name="smtp",instance="mx1"}', values: '2000000x900'}
  - {series: 'smtpmesh_files_unusable{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_sender_above_limit_total{action="hold",instance="mx1"}', values: '3x900'}
  - {series: 'smtpmesh_sender_held_deliveries{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_senders_stopped{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_queue_corrupt_deliveries{instance="mx1"}', values: '0x900'}
  - {series: 'smtpmesh_gossip_timer_lag_seconds{instance="mx1"}', values: '0.01x900'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="a",le="300.0",instance="mx1"}', values: '0+98x900'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="a",le="900.0",instance="mx1"}', values: '0+100x900'}
  - {series: 'smtpmesh_delivery_delay_seconds_bucket{route="default",exit="a",le="+Inf",instance="mx1"}', values: '0+100x900'}
  alert_rule_test:
  - {eval_time: 14h, alertname: SmtpmeshDown, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshRefusesMail, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshAllDrained, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshDiskFullSoon, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshMailWaits, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshQueueGrows, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshSmartHostDown, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshSmartHostUnreachable, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshSmartHostRateLimit, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshThrottled, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshCanaryMailbox, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshRedundancyLost, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshAttemptsFail, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshMailIsLate, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshCanariesAreSlow, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshMailIsRefused, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshMembersUnreachable, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshSessionsMissing, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshOrderForgotten, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshConfigurationDiffers, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshCertificateEnds, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshMailCertificateEnds, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshFileUnusable, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshSenderAboveLimit, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshSenderMailHeld, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshSenderStopForgotten, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshDamagedMail, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshTooSlow, exp_alerts: []}
  - {eval_time: 14h, alertname: SmtpmeshFinding, exp_alerts: []}
