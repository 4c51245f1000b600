# Checks, tests and measures Forky Pig on one of GitHub's runners, which have KVM: each night, and when started by hand.
name: Hardware report

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      quick:
        description: Run one test, and one pass of the comparison
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  report:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Run as root
        run: sudo --set-home deploy/hardware-report.sh ${{ inputs.quick && '--quick' || '' }}
      - name: Show the report
        if: always()
        run: cat target/hardware-report/report.md >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: hardware-report
          path: target/hardware-report/report.md
