# Each alert is a heading of docs/operations/runbook.md. `critical`: clients or changes suffer now; `warning`: look at it today.
groups:
  - name: gogate-traffic
    rules:
      - alert: GogateErrors
        expr: route:gogate_request_errors:ratio_rate5m > 0.05 and route:gogate_requests:rate5m > 0.1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: 'route "{{ $labels.route }}": {{ $value | humanizePercentage }} of the requests fail'
          runbook: docs/operations/runbook.md#gogateerrors
      - alert: GogateSlow
        expr: route:gogate_request_duration_seconds:p99_5m > 1 and route:gogate_requests:rate5m > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'route "{{ $labels.route }}": one request in a hundred takes longer than {{ $value | humanizeDuration }}'
          runbook: docs/operations/runbook.md#gogateslow
      - alert: GogateAccessLogDropped
        expr: rate(gogate_access_log_dropped_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} loses lines of its access log"
          runbook: docs/operations/runbook.md#gogateaccesslogdropped

  - name: gogate-services
    rules:
      - alert: GogateServiceDown
        expr: max by (job, service) (gogate_endpoints_available) == 0 or max by (job, service) (gogate_backend_health) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "service {{ $labels.service }} has no healthy endpoint"
          runbook: docs/operations/runbook.md#gogateservicedown
      # Of all nodes the worst: one that cannot reach an endpoint is a finding, too.
      - alert: GogateEndpointDown
        expr: min by (job, service, endpoint) (gogate_backend_health) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "endpoint {{ $labels.endpoint }} of service {{ $labels.service }} is unhealthy"
          runbook: docs/operations/runbook.md#gogateendpointdown
      # Half-open, too: where requests are rare, it is so most of the time.
      - alert: GogateCircuitBreakerOpen
        expr: max by (job, service, endpoint) (gogate_circuit_breaker_state) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the circuit breaker of {{ $labels.endpoint }}, service {{ $labels.service }}, is open"
          runbook: docs/operations/runbook.md#gogatecircuitbreakeropen
      # Every node counts all of them.
      - alert: GogateInstancesExpire
        expr: max by (job) (increase(gogate_registry_expirations_total[5m])) > 10
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} registered instances expired within five minutes"
          runbook: docs/operations/runbook.md#gogateinstancesexpire

  - name: gogate-cluster
    rules:
      - alert: GogateNodeDown
        expr: up{job=~"gogate.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          runbook: docs/operations/runbook.md#gogatenodedown
      - alert: GogateNoLeader
        expr: sum by (job) (gogate_raft_is_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the cluster has no leader: nothing can be registered or changed"
          runbook: docs/operations/runbook.md#gogatenoleader
      - alert: GogateWritesImpossible
        expr: gogate_raft_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write: nothing can be registered or changed at this node"
          runbook: docs/operations/runbook.md#gogatewritesimpossible
      - alert: GogateNodeAbsent
        expr: gogate_raft_absent == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} takes no part in the cluster, because its disk failed"
          runbook: docs/operations/runbook.md#gogatenodeabsent
      - alert: GogateReplicaDiverged
        expr: increase(gogate_replica_differences_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} held another state than the other nodes: acknowledged writes may be lost"
          runbook: docs/operations/runbook.md#gogatereplicadiverged
      - alert: GogateNodeLags
        expr: max by (job, peer) (gogate_raft_peer_lag) > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "node {{ $labels.peer }} is {{ $value }} log entries behind"
          runbook: docs/operations/runbook.md#gogatenodelags
      # Closing idle connections holds a busy node at 75 %, which does no harm. Above 80 %, the node begins to close transfers.
      - alert: GogateMemoryLow
        expr: gogate_memory_used_bytes / gogate_memory_limit_bytes > 0.77
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          runbook: docs/operations/runbook.md#gogatememorylow
      # A snapshot replaces the log after 256 MiB, and has as much at the most.
      - alert: GogateStoreGrows
        expr: gogate_store_bytes > 2 * 1024 ^ 3
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the store of {{ $labels.instance }} has grown to {{ $value | humanize1024 }}B"
          runbook: docs/operations/runbook.md#gogatestoregrows
      - alert: GogateSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(gogate_raft_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to make a write durable"
          runbook: docs/operations/runbook.md#gogateslowdisk

  - name: gogate-configuration
    rules:
      # A node that gets no changes takes its own version for the current one.
      - alert: GogateOldDocument
        expr: |
          gogate_config_version{state="active"} < on (job) group_left () max by (job) (gogate_config_version{state="current"})
            or gogate_document_parts_failed == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} {{ with $labels.part }}cannot run {{ . }}{{ else }}still runs version {{ $value }}{{ end }} of the gateway document"
          runbook: docs/operations/runbook.md#gogateolddocument
      - alert: GogateFileRefused
        expr: gogate_gateway_file_refused == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses its gateway file"
          runbook: docs/operations/runbook.md#gogatefilerefused
      - alert: GogateReloadFailed
        expr: gogate_reload_failed == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reload {{ $labels.source }} completely: withdrawn credentials may still be accepted"
          runbook: docs/operations/runbook.md#gogatereloadfailed
      - alert: GogateCanaryFailed
        expr: max by (job, route) (gogate_canary_failed) == 1
        labels: { severity: warning }
        annotations:
          summary: "the canary of route {{ $labels.route }} has failed"
          runbook: docs/operations/runbook.md#gogatecanaryfailed
      - alert: GogateCanaryStuck
        expr: max by (job, route) (gogate_canary_overdue_seconds) > 1800
        labels: { severity: warning }
        annotations:
          summary: "a step of the canary of route {{ $labels.route }} is overdue by {{ $value | humanizeDuration }}"
          runbook: docs/operations/runbook.md#gogatecanarystuck
      - alert: GogateChangeReverted
        expr: time() - max by (job) (gogate_last_revert_timestamp_seconds > 0) < 1800
        labels: { severity: warning }
        annotations:
          summary: "the cluster decided to revert a change {{ $value | humanizeDuration }} ago"
          runbook: docs/operations/runbook.md#gogatechangereverted
      - alert: GogateCertificateEnds
        expr: min by (job, certificate) (gogate_certificate_not_after_seconds unless gogate_acme_life_left_ratio) < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "certificate {{ $labels.certificate }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/operations/runbook.md#gogatecertificateends

      # Renewal begins with a third left at the latest, unless the CA advises otherwise.
      - alert: GogateCertificateNotRenewed
        expr: min by (job, certificate) (gogate_acme_life_left_ratio) < 0.25 or max by (job, certificate) (gogate_acme_failures) >= 5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "certificate {{ $labels.certificate }} is not issued or renewed"
          runbook: docs/operations/runbook.md#gogatecertificatenotrenewed

  - name: gogate-budgets
    rules:
      - alert: GogateBudgetOnFloor
        expr: gogate_budget_on_floor == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no lease of the budget {{ $labels.budget }}"
          runbook: docs/operations/runbook.md#gogatebudgetonfloor

  - name: gogate-kubernetes
    rules:
      # Only the leader's `in_sync` counts, because a standby retains its last value. The alert also fires if no replica leads or responds.
      - alert: GogateControllerOutOfSync
        expr: max by (job) (gogate_kubernetes_leader * gogate_kubernetes_in_sync) == 0 or max by (job) (up{job=~"controller-gogate.*"}) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "the Kubernetes controller {{ $labels.job }} is out of sync: changes of routes, certificates or endpoints do not reach the gateway"
          runbook: docs/operations/runbook.md#gogatecontrolleroutofsync
      - alert: GogateControllerMemoryFull
        expr: max by (job) (gogate_kubernetes_leader * gogate_kubernetes_memory_full) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the Kubernetes controller {{ $labels.job }} leaves out routes or certificates, because the gateway's memory is full"
          runbook: docs/operations/runbook.md#gogatecontrollermemoryfull
