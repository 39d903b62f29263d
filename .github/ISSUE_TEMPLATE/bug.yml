name: Bug report
description: Hamster does something wrong, or differs from its documentation.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        **Do not report a vulnerability here.** Follow [SECURITY.md](../blob/main/SECURITY.md).

        Remove secret keys, join tokens and presigned URLs from everything that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: Give the commands. For an S3 request, name the client and its version, and include the request and the response.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `hamster version`, and the commit if you built it yourself.
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Setup
      description: The distribution, the kernel, the file system, the numbers of nodes and drives, and how you installed Hamster.
  - type: textarea
    id: output
    attributes:
      label: Status and logs
      description: The output of `hamster status`, and the node's log around the time of the problem.
      render: text
