//! Detects whether the running kernel supports IPsec as the data plane uses it.

use crate::command;

/// Tests for IPsec support by installing an SA in a temporary network namespace. Requires root and
/// `ip`.
pub fn is_supported() -> bool {
    let key = "00".repeat(36);
    let script = format!(
        "ip link set lo up && ip link add x0 type xfrm dev lo if_id 7 && \
         ip xfrm state add src 127.0.0.1 dst 127.0.0.2 proto esp spi 0x1001 mode beet if_id 7 \
         sel src 127.0.0.1/32 dst 127.0.0.2/32 aead 'rfc4106(gcm(aes))' 0x{key} 128"
    );
    command::succeeds(std::process::Command::new("unshare").args(["--net", "sh", "-c", &script]))
}
