//! Entry points of the XDP and TC programs. Each one calls its module in [`programs`], reports a
//! drop if the module returns one, and returns the verdict to the kernel.
#![cfg_attr(target_arch = "bpf", no_std, no_main)]
// `core::sync::atomic` has no compare-and-swap on the BPF target, so the programs use intrinsics.
// Inline assembly, which `subprog::opaque` needs, is unstable on this target too.
#![cfg_attr(
    target_arch = "bpf",
    feature(asm_experimental_arch, core_intrinsics),
    allow(internal_features)
)]

#[cfg(not(target_arch = "bpf"))]
fn main() {
    eprintln!("the BPF programs build for a BPF target only: run `cargo xtask build`");
    std::process::exit(1);
}

#[cfg(target_arch = "bpf")]
mod programs;

#[cfg(target_arch = "bpf")]
mod entry {
    use aya_ebpf::{
        macros::{classifier, xdp},
        programs::{TcContext, XdpContext},
    };

    use crate::programs::{
        bridge,
        decrypted_rx::decrypted_rx as decrypted_rx_path,
        endpoint_tx::{endpoint_tx as endpoint_tx_path, hide_drop_from_sender, refine_reason},
        flow_stats, loopback,
        reentry::reentry as reentry_path,
        report,
        sink::sink as sink_path,
        underlay_audit::{self as audit, underlay_audit as underlay_audit_path},
        underlay_rx::underlay_rx as underlay_rx_path,
        underlay_rx_xdp::underlay_rx_xdp as underlay_rx_xdp_path,
    };

    #[classifier]
    pub fn endpoint_tx(ctx: TcContext) -> i32 {
        let verdict = endpoint_tx_path(&ctx);
        hide_drop_from_sender(verdict.unwrap_or_else(|mut drop| {
            drop.reason = refine_reason(&ctx, drop.reason);
            flow_stats::count_send_failure(&ctx, &drop);
            report::dropped(&ctx, &drop)
        }))
    }

    #[classifier]
    pub fn reentry(ctx: TcContext) -> i32 {
        reentry_path(&ctx).unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }

    #[classifier]
    pub fn loopback_rx(ctx: TcContext) -> i32 {
        loopback::loopback_rx(&ctx).unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }

    #[xdp(frags)]
    pub fn underlay_rx_xdp(ctx: XdpContext) -> u32 {
        underlay_rx_xdp_path(&ctx).unwrap_or_else(|drop| report::dropped_xdp(&ctx, &drop))
    }

    #[classifier]
    pub fn underlay_rx(ctx: TcContext) -> i32 {
        underlay_rx_path(&ctx).unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }

    #[classifier]
    pub fn decrypted_rx(ctx: TcContext) -> i32 {
        decrypted_rx_path(&ctx).unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }

    #[classifier]
    pub fn underlay_audit(ctx: TcContext) -> i32 {
        underlay_audit_path::<{ audit::L3_OFFSET_ETHERNET }>(&ctx)
            .unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }

    #[classifier]
    pub fn underlay_audit_l3(ctx: TcContext) -> i32 {
        underlay_audit_path::<{ audit::L3_OFFSET_RAW_IP }>(&ctx)
            .unwrap_or_else(|drop| report::dropped_l3(&ctx, &drop))
    }

    #[classifier]
    pub fn sink(ctx: TcContext) -> i32 {
        sink_path(&ctx).unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }

    #[classifier]
    pub fn bridge_tx(ctx: TcContext) -> i32 {
        bridge::bridge_tx(&ctx).unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }

    #[classifier]
    pub fn bridge_rx(ctx: TcContext) -> i32 {
        bridge::bridge_rx(&ctx).unwrap_or_else(|drop| report::dropped(&ctx, &drop))
    }
}

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

/// The programs call kernel helpers that require a GPL-compatible licence. The source is
/// dual-licensed.
#[cfg(target_arch = "bpf")]
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
