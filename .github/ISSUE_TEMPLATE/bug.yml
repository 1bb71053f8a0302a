name: Bug report
description: weave does not do what its manual says.
body:
  - type: markdown
    attributes:
      value: |
        This report is public. Never paste a join token or a mesh secret.
        For a vulnerability, follow "Report a vulnerability" in SECURITY.md instead.
  - type: textarea
    id: fault
    attributes:
      label: What happened?
      description: Give the commands that you ran, their output, and what you expected.
    validations:
      required: true
  - type: textarea
    id: platform
    attributes:
      label: Versions
      description: Give the output of `weave version` and `uname -rm`, the distribution, and the version of Kubernetes, Docker or podman.
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: State of the mesh
      description: |
        Run `weave report --bundle weave.json`, or in Kubernetes `kubectl weave report --bundle weave.json`, and attach the file.
        It has no secrets, but it has log lines and the names and addresses of nodes and pods. Read it before you attach it.
        If the agent does not start, paste its log and the output of `weave doctor`.
    validations:
      required: true
