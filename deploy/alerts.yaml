# Prometheus alerts. Each scrape job is one server, or one cluster of servers that share an etcd.
groups:
  - name: rdzv-runs
    rules:
      - alert: RdzvRunWaiting
        # By default a run gives up after 10 minutes, so this must fire well before that.
        expr: max by (job) (rdzv_waiting_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: A run on {{ $labels.job }} has waited {{ $value | humanizeDuration }} for nodes.
          description: Run `rdzv status` to see which nodes are missing or refused.
      - alert: RdzvRestartsSlow
        expr: |
          sum by (job) (increase(rdzv_restart_seconds_sum{phase="total"}[1h]))
            / sum by (job) (increase(rdzv_restart_seconds_count{phase="total"}[1h])) > 180
        labels: {severity: warning}
        annotations:
          summary: Restarts on {{ $labels.job }} take {{ $value | humanizeDuration }} on average.
          description: Run `rdzv history RUN` to see where the time went and which node came last.
      - alert: RdzvNodesFailing
        # A node rejoins when its workers have failed and it has restarts left.
        expr: round(sum by (job) (increase(rdzv_generations_ended_total{kind=~"lost|failed|rejoined"}[1h]))) > 10
        labels: {severity: warning}
        annotations:
          summary: Lost nodes or failed workers interrupted runs on {{ $labels.job }} {{ $value }} times in an hour.
          description: Run `rdzv history RUN` to see whether it is always the same node.

  - name: rdzv-servers
    rules:
      - alert: RdzvNotServing
        # A dead server has no metrics, and a deleted pod is not even a target. So this looks back.
        expr: |
          group by (job) (last_over_time(rdzv_state{state="serving"}[1d]))
            unless on (job) rdzv_state{state="serving"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No server of {{ $labels.job }} is serving, so no job can start or recover.
          description: If a server is running, its /readyz gives the reason.
      - alert: RdzvTooManyLeaders
        expr: count by (job) (rdzv_state{state="serving"} == 1) > max by (job) (rdzv_shards)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} servers of {{ $labels.job }} lead side by side, so they share no state."
          description: Compare their --state and the cluster ids of `etcdctl endpoint status -w fields`. Stop the stray one.
      - alert: RdzvShardNotServing
        expr: max by (job) (rdzv_shards) - count by (job) (rdzv_state{state="serving"} == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No server is serving {{ $value }} of the shards of {{ $labels.job }}.
          description: Their jobs cannot start or recover. Run `rdzv status`, and start another server.
      - alert: RdzvServerDown
        expr: up == 0 and on (job) rdzv_state{state="serving"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} is unreachable, so it cannot take over.
          description: Another server is serving. Read the log of this one and start it again.
      - alert: RdzvStateLost
        # A standby reports the epoch 0.
        expr: changes((max by (job, shard) (rdzv_epoch > 0))[1h:1m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A server of {{ $labels.job }} started without its state, so all runs formed again.
          description: Check that its data directory or etcd survives a restart.
      - alert: RdzvStorageDamaged
        expr: rdzv_storage_damaged == 1
        labels: {severity: critical}
        annotations:
          summary: The database of {{ $labels.instance }} is damaged.
          description: Stop the server and run `rdzv-server --repair`.
      - alert: RdzvCommitsFailing
        expr: increase(rdzv_commit_failures_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Writes of {{ $labels.instance }} failed or hung.
          description: Look for storage_failed in its log, and check its disk or etcd.
      - alert: RdzvLeaderFlapping
        # One outage of etcd costs each shard one term.
        expr: sum by (job) (increase(rdzv_terms_lost_total[15m])) > max by (job) (rdzv_shards) * 2.5
        labels: {severity: warning}
        annotations:
          summary: The servers of {{ $labels.job }} keep losing the lead, and jobs wait each time.
          description: Look for deposed in their logs, and check etcd and the way to it.
      - alert: RdzvRestarting
        expr: changes(rdzv_start_time_seconds[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} keeps starting again, and jobs wait each time.
          description: Read its log and the kernel's. It may run out of memory.
      - alert: RdzvStarved
        expr: rate(rdzv_stalled_seconds_total[5m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} stalls {{ $value | humanizePercentage }} of the time.
          description: It notices dead nodes late. Remove its CPU limit, or move it to a quieter machine.
      - alert: RdzvConnectionsRunningOut
        expr: >-
          rdzv_connections / rdzv_connections_limit > 0.8 or rdzv_sessions / rdzv_connections_limit > 0.8
          or increase(rdzv_turned_away_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} is near its connection limit or has reached it.
          description: Raise its limit of open files and restart it.
      - alert: RdzvRunsRunningOut
        expr: sum by (job, instance) (rdzv_runs{phase=~"live|forming|last_call"}) > 800
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} has {{ $value }} active runs, and refuses new ones at 1,000.
          description: Close runs that nobody needs, or use shards.
      - alert: RdzvLogFailing
        expr: rdzv_log_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} cannot write its log.
          description: Run `rdzv status` to see the reason.
      - alert: RdzvHearsNobody
        expr: rdzv_hears_nobody == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: All nodes of the server {{ $labels.instance }} have fallen silent at once.
          description: Check its proxy, network and firewall, and whether it refuses their tokens.
      - alert: RdzvRefusesAll
        # Refused nodes try for 5 minutes, so there is little time.
        # A load balancer's health checks fail the handshake too, but far less often.
        expr: >-
          rdzv_sessions == 0 and ignoring (event) (increase(rdzv_auth_denied_total[2m]) > 10
          or increase(rdzv_refused_total{event=~"handshake_failed|foreign_protocol"}[2m]) > 240)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The server {{ $labels.instance }} has no nodes, and refuses the credentials of those that try.
          description: Its log says who. Check its --token-file, --tls-cert and --tls-client-ca.
      - alert: RdzvCannotLead
        expr: rdzv_cannot_lead == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The standby {{ $labels.instance }} could not take over, because it cannot use etcd.
          description: Its /readyz page has the reason.
      - alert: RdzvCertificateExpiring
        expr: rdzv_certificate_expiry_timestamp_seconds - time() < 6 * 3600
        labels: {severity: critical}
        annotations:
          summary: The --{{ $labels.flag }} of {{ $labels.instance }} expires within six hours, or has expired.
          description: Renew its files, or new connections will fail. The server reloads them by itself.
      - alert: RdzvReloadFailing
        expr: rdzv_reload_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses a changed file. Its old content stays in force, and the next start will fail."
          description: Look for reload_failed in its log, and mend the file that it names.
      - alert: RdzvInsecure
        expr: rdzv_insecure == 1
        labels: {severity: info}
        annotations:
          summary: Anyone who reaches {{ $labels.instance }} can join and close runs.
          description: >-
            Replace --insecure-no-auth with --token-file while no job runs. A running job has no
            token, and would end.
