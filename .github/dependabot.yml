version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    commit-message:
      prefix: deps
    groups:
      crates:
        update-types: [minor, patch]
    ignore:
      # Pinned: docs/adr/0003-bincode-behind-the-codec.md.
      - dependency-name: bincode
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    commit-message:
      prefix: ci
    groups:
      actions:
        patterns: ["*"]
