//! Detects whether the running kernel supports IPsec as the data plane uses it.

use crate::command;

/// Tests for IPsec support by installing an SA in a temporary network namespace. Requires root and
/// `ip`.
pub fn is_supported() -> bool {
    let mut unshare = std::process::Command::new("unshare");
    command::succeeds(unshare.args(["--net", "sh", "-c", &probe_script()]))
}

/// Returns a shell script that installs an SA in the current network namespace.
pub fn probe_script() -> String {
    let key = "00".repeat(36);
    format!(
        "ip link set lo up && ip link add x0 type xfrm dev lo if_id 7 && \
         ip xfrm state add src 127.0.0.1 dst 127.0.0.2 proto esp spi 0x1001 mode beet if_id 7 \
         sel src 127.0.0.1/32 dst 127.0.0.2/32 aead 'rfc4106(gcm(aes))' 0x{key} 128"
    )
}
