name: Bug report
description: Quire fails, or does something other than its manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Report a vulnerability privately, as SECURITY.md describes. Remove invitations, passwords and credentials from what you paste.

        If data is missing or replicas differ, keep a copy of each node's data directory before you repair anything.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands or SQL that reproduce it, and the exact error.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `quire --version`, for each node if they differ.
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Setup
      description: Distribution, kernel and file system; the app's language and SQLite driver; `quire run`, the extension or HTTP.
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Output of `quire status`
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Of all nodes, from shortly before the problem.
      render: text
