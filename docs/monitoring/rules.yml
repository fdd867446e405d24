# Prometheus alerting rules for the overlay network. They assume that the scrape job for the agents is named `overlay`.
groups:
  - name: overlay
    rules:
      - alert: OverlayAgentDown
        expr: up{job="overlay"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The overlay agent on {{ $labels.instance }} is not responding.
          remedy: Existing traffic continues, but the host does not apply cluster changes. Check `systemctl status overlay-agent` and `journalctl -u overlay-agent` on that host.

      - alert: OverlayProblem
        expr: overlay_problems{severity=~"error|alarm"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The overlay agent on {{ $labels.instance }} reports {{ $value }} problem(s) of severity {{ $labels.severity }}.
          remedy: Run `overlay status` on that host to list each problem and its remedy. An alarm remains until the agent restarts, even after its cause is fixed.

      - alert: OverlayNetworkPlain
        expr: overlay_network_encrypted == 0
        for: 5m
        labels:
          severity: info
        annotations:
          summary: Network {{ $labels.network }} on {{ $labels.instance }} is not encrypted.
          remedy: Create an encrypted network with `overlay network create --opt encrypted NAME` and attach the containers to it. If the network is intentionally unencrypted, remove this rule.

      - alert: OverlayNetworkClosed
        expr: overlay_network_closed == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Network {{ $labels.network }} is closed on {{ $labels.instance }}, so its traffic is dropped.
          remedy: Run `overlay status` and `overlay doctor` on that host to see which requirement is not met.

      - alert: OverlayPeerClosed
        expr: overlay_peer_closed == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no live IPsec security associations with {{ $labels.peer }}, so traffic to that peer on encrypted networks is dropped."
          remedy: Run `overlay keys status` to see which nodes are lagging. Check that the agent on {{ $labels.peer }} is running and that TCP and UDP port 7790 are open between the two hosts.

      - alert: OverlayDrops
        expr: sum by (instance, reason) (rate(overlay_dropped_packets_total{reason=~"NoOutboundSa|NoRoute|NoPeer|EncapFailed|DecapFailed|NotConfigured|UnknownSa|MulticastReplicationFailed"}[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is dropping {{ $value | humanize }} packets per second with reason {{ $labels.reason }}."
          remedy: Run `overlay dataplane events --follow` on that host to see samples of the dropped packets with their network and peer. docs/reference/drop-reasons.md explains each reason.

      - alert: OverlayCleartextStopped
        expr: sum by (instance, reason) (increase(overlay_dropped_packets_total{reason=~"CleartextEncryptedVni|XfrmOutPolBlock|cleartext|PlainInEsp|SpoofedSpi"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} dropped packets that were not encrypted as required (reason {{ $labels.reason }})."
          remedy: No cleartext left the host. Run `overlay events --filter type=drop` on that host to identify the sender. The reasons XfrmOutPolBlock and cleartext are kernel counters and have no such events. Then check `overlay events` and the host's own rules for software that changes IPsec or the firewall.

      - alert: OverlayNodeLags
        expr: overlay_rotation_lagging == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} is not ready for the new key epoch."
          remedy: Run `overlay keys status` on a manager to see why {{ $labels.node }} is lagging. Check that its agent is running.

      - alert: OverlayRotationStuck
        expr: overlay_rotation_phase_duration_seconds > 1800
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Key rotation has been in the same phase for {{ $value | humanizeDuration }}, as seen from {{ $labels.instance }}.
          remedy: Run `overlay keys status` on a manager to list the lagging nodes. Keys cannot rotate while the managers have no quorum.

      - alert: OverlayKeysOld
        expr: overlay_epoch_age_seconds > 2 * overlay_rotation_interval_seconds
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The keys on {{ $labels.instance }} are {{ $value | humanizeDuration }} old, more than twice the rotation interval.
          remedy: Run `overlay status` on a manager, because keys cannot rotate while the managers have no quorum. To rotate the keys immediately, run `overlay keys rotate --wait`.

      - alert: OverlayKeysOverdue
        expr: overlay_peer_sa_overdue == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} and {{ $labels.peer }} still use the keys of a retired epoch."
          remedy: Start the agent on {{ $labels.peer }}, or restore its connection to a manager. The traffic stops when the keys reach their packet limit or maximum age. Remove a node that is permanently lost with `overlay node rm`.

      - alert: OverlaySequenceSpace
        expr: overlay_peer_sa_sequence_ratio > 0.6 or overlay_peer_sa_volume_ratio > 0.6
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of the sequence numbers or byte limit of an IPsec security association to {{ $labels.peer }}."
          remedy: The agents should have replaced this key, and traffic stops at 100%. Check that the agent on the peer is running, then run `overlay keys rotate --wait`.

      - alert: OverlayNoQuorum
        expr: overlay_managers_quorum == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The managers have no quorum, as seen from {{ $labels.instance }}, so the cluster state cannot change.
          remedy: Existing traffic continues. Start the managers that `overlay node ls` shows as down. If half or more of the managers are permanently lost, follow the recovery steps in docs/operation.md.

      - alert: OverlayPeerUnreachable
        expr: overlay_path_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Containers on {{ $labels.instance }} cannot reach containers on {{ $labels.peer }} over {{ $labels.network }} networks.
          remedy: Run `overlay ping {{ $labels.peer }}` on {{ $labels.instance }} to see which port or protocol a firewall is blocking.

      - alert: OverlayMapNearlyFull
        expr: overlay_map_entries / overlay_map_capacity > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: BPF map {{ $labels.map }} on {{ $labels.instance }} is {{ $value | humanizePercentage }} full.
          remedy: Increase the size of the map in `[data_plane.map_sizes]`, as described under "Larger maps" in docs/reference/configuration.md. The procedure interrupts the host's overlay traffic for a few seconds.

      - alert: OverlayPolicyTableFull
        expr: sum by (instance) (increase(overlay_dropped_packets_total{reason="PolicyTableFull"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} dropped new connections that the network policies allow, because its connection table was full."
          remedy: Increase `data_plane.map_sizes.policy_connections`, as described under "Larger maps" in docs/reference/configuration.md, or make the clients reuse their connections.

      - alert: OverlayClock
        expr: abs(overlay_time_seconds - timestamp(overlay_time_seconds)) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clock on {{ $labels.instance }} differs from the Prometheus server's clock by {{ $value | humanizeDuration }}.
          remedy: Synchronize both clocks with an NTP server (see `timedatectl`). Managers with incorrect clocks are not trusted, and certificates may appear to be expired.
