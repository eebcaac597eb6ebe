# promtool test rules deploy/alerts_test.yaml
# Each value is one minute. A test lists all alerts that fire, so it also shows that no other does.
rule_files: [alerts.yaml]
tests:
  - name: a run waits for 10 min
    interval: 1m
    input_series:
      - {series: 'rdzv_waiting_seconds{job="rdzv",instance="a"}', values: 0+60x10 0}
    alert_rule_test:
      - {eval_time: 5m, alertname: RdzvRunWaiting}
      - eval_time: 10m
        alertname: RdzvRunWaiting
        exp_alerts:
          - exp_labels: {job: rdzv, severity: warning}
            exp_annotations:
              summary: A run on rdzv has waited 10m 0s for nodes.
              description: Run `rdzv status` to see which nodes are missing or refused.
    promql_expr_test:
      - {eval_time: 11m, expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})'}
      - {eval_time: 6m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvRunWaiting"}', value: 1}]}

  - name: a quick restart is followed by a slow one
    interval: 1m
    input_series:
      - {series: 'rdzv_restart_seconds_count{job="rdzv",instance="a",phase="total"}', values: 0 1+0x8 2+0x70}
      - {series: 'rdzv_restart_seconds_sum{job="rdzv",instance="a",phase="total"}', values: 0 60+0x8 460+0x70}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - {eval_time: 11m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvRestartsSlow"}', value: 1}]}
      - {eval_time: 75m, expr: *firing}

  - name: nodes keep failing while other jobs finish
    interval: 1m
    input_series:
      - {series: 'rdzv_generations_ended_total{job="rdzv",instance="a",kind="lost"}', values: 0+1x10}
      - {series: 'rdzv_generations_ended_total{job="rdzv",instance="a",kind="rejoined"}', values: 0+1x10}
      - {series: 'rdzv_generations_ended_total{job="rdzv",instance="a",kind="finished"}', values: 0+9x10}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing}
      - {eval_time: 6m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvNodesFailing"}', value: 1}]}

  - name: the only server disappears while another cluster serves
    interval: 1m
    input_series:
      - {series: 'rdzv_state{job="rdzv",instance="a",state="serving"}', values: 1 1 stale}
      - {series: 'rdzv_state{job="other",instance="c",state="serving"}', values: 1+0x120}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 3m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvNotServing"}', value: 1}]}
      - {eval_time: 120m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvNotServing"}', value: 1}]}

  - name: the server is read-only for a while
    interval: 1m
    input_series:
      - {series: 'rdzv_state{job="rdzv",instance="a",state="serving"}', values: 1 0 0 1}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvNotServing"}', value: 1}]}
      - {eval_time: 3m, expr: *firing}

  - name: a standby takes over with the same state
    interval: 1m
    input_series:
      - {series: 'rdzv_state{job="rdzv",instance="a",state="serving"}', values: 1 1 stale}
      - {series: 'rdzv_epoch{job="rdzv",instance="a"}', values: 7 7 stale}
      - {series: 'up{job="rdzv",instance="a"}', values: 1 1 0+0x8}
      - {series: 'rdzv_state{job="rdzv",instance="b",state="serving"}', values: 0 0 0 1+0x8}
      - {series: 'rdzv_epoch{job="rdzv",instance="b"}', values: 0 0 0 7+0x8}
    promql_expr_test:
      - {eval_time: 3m, expr: *firing}
      - {eval_time: 8m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvServerDown"}', value: 1}]}

  - name: a target that is no rdzv-server is down
    interval: 1m
    input_series:
      - {series: 'rdzv_state{job="rdzv",instance="a",state="serving"}', values: 1+0x10}
      - {series: 'up{job="other",instance="c"}', values: 0+0x10}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}

  - name: a shard loses its leader, and gets another with the same state
    interval: 1m
    input_series:
      - {series: 'rdzv_shards{job="rdzv",instance="a"}', values: 2+0x10}
      - {series: 'rdzv_state{job="rdzv",instance="a",state="serving"}', values: 1+0x10}
      - {series: 'rdzv_epoch{job="rdzv",instance="a",shard="0"}', values: 7+0x10}
      - {series: 'rdzv_state{job="rdzv",instance="b",state="serving"}', values: 1 1 stale _ _ 1+0x5}
      - {series: 'rdzv_epoch{job="rdzv",instance="b",shard="1"}', values: 9 9 stale _ _ 9+0x5}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 4m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvShardNotServing"}', value: 1}]}
      - {eval_time: 7m, expr: *firing}

  - name: two servers lead the same shard
    interval: 1m
    input_series:
      - {series: 'rdzv_shards{job="rdzv",instance="a"}', values: 1+0x10}
      - {series: 'rdzv_state{job="rdzv",instance="a",state="serving"}', values: 1+0x10}
      - {series: 'rdzv_state{job="rdzv",instance="b",state="serving"}', values: 0 0 1+0x4 0+0x3}
    promql_expr_test:
      - {eval_time: 3m, expr: *firing}
      - {eval_time: 5m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvTooManyLeaders"}', value: 1}]}
      - {eval_time: 8m, expr: *firing}

  - name: a server comes back without its state
    interval: 1m
    input_series:
      - {series: 'rdzv_epoch{job="rdzv",instance="a"}', values: 7 7 stale}
      - {series: 'rdzv_epoch{job="rdzv",instance="b"}', values: _ _ _ 9+0x70}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 4m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvStateLost"}', value: 1}]}
      - {eval_time: 70m, expr: *firing}

  - name: the database is damaged
    interval: 1m
    input_series:
      - {series: 'rdzv_storage_damaged{job="rdzv",instance="a"}', values: 0 1}
    promql_expr_test:
      - {eval_time: 0m, expr: *firing}
      - {eval_time: 1m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvStorageDamaged"}', value: 1}]}

  - name: a commit fails once
    interval: 1m
    input_series:
      - {series: 'rdzv_commit_failures_total{job="rdzv",instance="a"}', values: 0 0 1+0x20}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing}
      - {eval_time: 2m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvCommitsFailing"}', value: 1}]}
      - {eval_time: 20m, expr: *firing}

  - name: the lead is lost once, and later again and again
    interval: 1m
    input_series:
      - {series: 'rdzv_terms_lost_total{job="rdzv",instance="a"}', values: 0 1+0x20 2 2 3 3+0x20}
      - {series: 'rdzv_terms_lost_total{job="rdzv",instance="b"}', values: 0+0x22 1+0x22}
      - {series: 'rdzv_shards{job="rdzv",instance="a"}', values: 1+0x45}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing}
      - {eval_time: 23m, expr: *firing}
      - {eval_time: 25m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvLeaderFlapping"}', value: 1}]}
      - {eval_time: 45m, expr: *firing}

  - name: a server is upgraded, and later crashes again and again
    interval: 1m
    input_series:
      - {series: 'rdzv_start_time_seconds{job="rdzv",instance="a"}', values: 1 2+0x20 3 3 4 4 5+0x20}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing}
      - {eval_time: 25m, expr: *firing}
      - {eval_time: 26m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvRestarting"}', value: 1}]}
      - {eval_time: 45m, expr: *firing}

  - name: many runs have ended, and later many are active
    interval: 1m
    input_series:
      - {series: 'rdzv_runs{job="rdzv",instance="a",phase="ended"}', values: 900 100}
      - {series: 'rdzv_runs{job="rdzv",instance="a",phase="live"}', values: 100 900}
    promql_expr_test:
      - {eval_time: 0m, expr: *firing}
      - {eval_time: 1m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvRunsRunningOut"}', value: 1}]}

  - name: one long stall is followed by constant throttling
    interval: 1m
    input_series:
      - {series: 'rdzv_stalled_seconds_total{job="rdzv",instance="a"}', values: 0 50+0x18 50+6x20}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing}
      - {eval_time: 40m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvStarved"}', value: 1}]}

  - name: connections fill up, and later a burst is refused
    interval: 1m
    input_series:
      - {series: 'rdzv_connections{job="rdzv",instance="a"}', values: 80 81 10 10}
      - {series: 'rdzv_connections_limit{job="rdzv",instance="a"}', values: 100+0x3}
      - {series: 'rdzv_turned_away_total{job="rdzv",instance="a"}', values: 0 0 0 5}
    promql_expr_test:
      - {eval_time: 0m, expr: *firing}
      - {eval_time: 1m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvConnectionsRunningOut"}', value: 1}]}
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 3m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvConnectionsRunningOut"}', value: 1}]}

  - name: the log stays blocked
    interval: 1m
    input_series:
      - {series: 'rdzv_log_failing{job="rdzv",instance="a"}', values: 0 1+0x6}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 6m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvLogFailing"}', value: 1}]}

  - name: the server is cut off from its nodes
    interval: 1m
    input_series:
      - {series: 'rdzv_hears_nobody{job="rdzv",instance="a"}', values: 0 1+0x3}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing}
      - {eval_time: 3m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvHearsNobody"}', value: 1}]}

  - name: one client has a wrong token, and later the server has
    interval: 1m
    input_series:
      - {series: 'rdzv_auth_denied_total{job="rdzv",instance="a"}', values: 0+30x8}
      - {series: 'rdzv_sessions{job="rdzv",instance="a"}', values: 6+0x4 0+0x3}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing}
      - {eval_time: 6m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvRefusesAll"}', value: 1}]}

  - name: a load balancer checks an idle server, and later nodes fail their handshakes
    interval: 1m
    input_series:
      - {series: 'rdzv_refused_total{job="rdzv",instance="a",event="handshake_failed"}', values: 0+60x4 900+600x3}
      - {series: 'rdzv_sessions{job="rdzv",instance="a"}', values: 0+0x8}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing}
      - {eval_time: 6m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvRefusesAll"}', value: 1}]}

  - name: a server has restarted without TLS
    interval: 1m
    input_series:
      - {series: 'rdzv_refused_total{job="rdzv",instance="a",event="handshake_failed"}', values: 0+0x8}
      - {series: 'rdzv_refused_total{job="rdzv",instance="a",event="foreign_protocol"}', values: 0+0x4 200+200x3}
      - {series: 'rdzv_sessions{job="rdzv",instance="a"}', values: 0+0x8}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing}
      - {eval_time: 7m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvRefusesAll"}', value: 1}]}

  - name: a standby has lost etcd
    interval: 1m
    input_series:
      - {series: 'rdzv_cannot_lead{job="rdzv",instance="a"}', values: 0 1+0x6}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 6m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvCannotLead"}', value: 1}]}

  - name: the certificate is not renewed
    interval: 1m
    input_series:
      - {series: 'rdzv_certificate_expiry_timestamp_seconds{job="rdzv",instance="a"}', values: 21690+0x2}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing}
      - {eval_time: 2m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvCertificateExpiring"}', value: 1}]}

  - name: a new token file is refused
    interval: 1m
    input_series:
      - {series: 'rdzv_reload_failing{job="rdzv",instance="a"}', values: 0 1+0x6}
    promql_expr_test:
      - {eval_time: 2m, expr: *firing}
      - {eval_time: 6m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvReloadFailing"}', value: 1}]}

  - name: authentication is turned off
    interval: 1m
    input_series:
      - {series: 'rdzv_insecure{job="rdzv",instance="a"}', values: 0 1}
    promql_expr_test:
      - {eval_time: 0m, expr: *firing}
      - {eval_time: 1m, expr: *firing, exp_samples: [{labels: '{alertname="RdzvInsecure"}', value: 1}]}
