apiVersion: v2
name: overlay
description: An encrypted pod network (CNI plugin) with an eBPF data plane and kernel IPsec
type: application
# `cargo xtask dist` sets `version` to the release's version, and `appVersion` to the image's tag.
version: 0.0.0
appVersion: "0.0.0"
kubeVersion: ">=1.20.0-0"
keywords: [cni, ebpf, ipsec, networking]
