# nftables tables, iptables chains and comments with names like the overlay's.

start() {
    nft -f - <<END
table inet overlay_backup {
    chain input {
        type filter hook input priority filter
        ip saddr 172.26.0.1 accept comment "overlay"
    }
}
table ip overlay {
    chain overlay {
        ip saddr 172.26.0.2 drop
    }
}
END
    iptables-restore --noflush <<END
*filter
:OVERLAY -
-A FORWARD -s 172.26.0.3 -j OVERLAY
-A FORWARD -s 172.26.0.4 -i ovl-backup -m comment --comment "overlay backup" -j ACCEPT
-A FORWARD -s 172.26.0.5 -i ovlg+ -j ACCEPT
COMMIT
END
}

observe() {
    nft --stateless list ruleset | grep -F 172.26.
}
