# Prometheus alert rules for kfs. They expect the job kfs-server for servers, and kfs-client for mounts and sync.
groups:
  - name: kfs
    rules:
      - alert: KfsServerDown
        expr: up{job="kfs-server"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The kfs server {{ $labels.instance }} is down. Check its log and start it."
      - alert: KfsNoActiveServer
        expr: sum without (instance) (kfs_server_active) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No kfs server replies to clients. Run kfs-server doctor."
      - alert: KfsServerUnhealthy
        expr: kfs_server_healthy == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The kfs server {{ $labels.instance }} is unhealthy. Its /health page gives the reason."
      - alert: KfsKafkaDegraded
        expr: count without (instance, partition) (kfs_kafka_partition_fault{cause!="under_replicated"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Partitions of {{ $labels.topic }} are unavailable: {{ $labels.cause }}, broker {{ $labels.broker }}. Send the output of kfs-server doctor to the Kafka team."
      - alert: KfsRetentionNear
        expr: kfs_server_retention_left_seconds < kfs_server_log_lag_seconds
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Records that {{ $labels.instance }} has not read are past half of their retention. Fix the server or raise retention.ms."
      - alert: KfsServerBehind
        expr: kfs_server_log_lag_seconds > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is over 10 minutes behind on {{ $labels.topic }}. Check its storage and its Kafka quota."
      - alert: KfsLogNotTrimmed
        expr: kfs_server_log_untrimmed_seconds > 6 * 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The topic {{ $labels.topic }} has not been trimmed for 6 hours and fills Kafka's disks. Run kfs-server doctor."
      - alert: KfsCheckpointOld
        expr: kfs_server_checkpoint_age_seconds > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} writes no checkpoints. Check its storage."
      - alert: KfsServerErrors
        expr: increase(kfs_server_log_messages_total{level="error"}[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The kfs server {{ $labels.instance }} logged errors. Read its log."
      - alert: KfsDiskLow
        expr: kfs_disk_available_bytes / kfs_disk_size_bytes < 0.1 or kfs_server_metadata_free_ratio < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A disk of {{ $labels.instance }} is over 90% full ({{ or $labels.disk \"data\" }}). Enlarge it or delete files."
      - alert: KfsQuotaNearlyFull
        expr: max without (instance) (kfs_server_user_quota_ratio) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.user }} has used over 90% of the quota. Ask for a clean-up, or raise it with kfs-server user quota."
      - alert: KfsHistoryExpiresEarly
        expr: increase(kfs_server_history_expired_early_total{reason="low_disk"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} deletes history because the active server's disk is low. Enlarge the disk."
      - alert: KfsBackupOld
        expr: min without (instance, kind) (kfs_server_backup_age_seconds) > 36 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "kfs has no backup or restore point from the last 36 hours. Enable kfs-backup.timer, or read its service's log."
      - alert: KfsClientDown
        expr: up{job="kfs-client"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The mount or sync {{ $labels.instance }} is down. Check its log and start it."
      - alert: KfsClientOffline
        expr: kfs_client_online == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a kfs server. Run kfs doctor there."
      - alert: KfsMountErrors
        expr: increase(kfs_mount_errors_total{errno=~"EIO|ETIMEDOUT|ENOSPC"}[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Programs on {{ $labels.instance }} get {{ $labels.errno }}. Run kfs status there."
      - alert: KfsSyncIncomplete
        expr: kfs_sync_blocked == 1 or kfs_sync_questions > 0 or kfs_sync_paths{state=~"error|held_deletion"} > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot sync all files. Run kfs status on the folder."
