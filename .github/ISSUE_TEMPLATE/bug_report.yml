name: Bug report
description: Something does not work as the manual says.
body:
  - type: markdown
    attributes:
      value: >-
        Do not report a vulnerability here; the security policy says how. Remove passwords, keys and other people's
        addresses from everything that you paste.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: Say first if mail was lost, arrived twice or is stuck.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: A failing test with the fixture `mesh` is ideal; see `smtpmesh docs testing-failover`.
  - type: input
    id: version
    attributes:
      label: Version and installation
      description: The output of `smtpmesh --version`, and whether you use the Debian package, pip, the image or the chart.
    validations:
      required: true
  - type: textarea
    id: health
    attributes:
      label: State of the cluster
      description: The output of `smtpmesh health --everywhere` and `smtpmesh nodes`, and for one message of `smtpmesh why QUEUE-ID`.
      render: text
  - type: textarea
    id: configuration
    attributes:
      label: Configuration
      description: The sections of `cluster.toml` and `node.toml` that matter.
      render: toml
  - type: textarea
    id: log
    attributes:
      label: Log
      description: The lines around the fault, with any traceback.
      render: text
