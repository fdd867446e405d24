"""Filters that concern one host: its name, package, configuration and firewall."""

from __future__ import annotations

import io
import json
import re
import struct
import tarfile
from collections.abc import Callable
from typing import Any, BinaryIO

from ansible.errors import AnsibleFilterError

CONFIG_HEADER = "# Managed by the Ansible role overlay. Change overlay_config instead of this file.\n"
AR_MAGIC = b"!<arch>\n"
AR_HEADER_BYTES = 60
RPM_MAGIC = b"\xed\xab\xee\xdb"
RPM_LEAD_BYTES = 96
RPMTAG_NAME = 1000
RPMTAG_VERSION = 1001


def default_name(host: str) -> str:
    """Derives a node name, which is a DNS label, from an inventory name."""
    is_address = re.fullmatch(r"[0-9.]+", host)
    return re.sub(r"[^a-z0-9]+", "-", (host if is_address else host.split(".")[0]).lower()).strip("-")


def read_deb(package: BinaryIO) -> tuple[str, str]:
    """Returns the name and the version of a Debian package."""
    if package.read(len(AR_MAGIC)) != AR_MAGIC:
        raise ValueError("it is not a Debian package")
    # deb(5): the control archive is the second member.
    for _ in range(2):
        size = int(package.read(AR_HEADER_BYTES)[48:58])
        member = package.read(size + size % 2)[:size]
    with tarfile.open(fileobj=io.BytesIO(member)) as archive:
        file = archive.extractfile("./control")
        control = file.read().decode() if file else ""
    fields = dict(re.findall(r"^(\w+): (.*)$", control, re.MULTILINE))
    return fields["Package"], fields["Version"]


def read_rpm(package: BinaryIO) -> tuple[str, str]:
    """Returns the name and the version of an RPM."""
    if not package.read(RPM_LEAD_BYTES).startswith(RPM_MAGIC):
        raise ValueError("it is not an RPM")
    # The signature precedes the header, has the same format, and is padded to a multiple of 8 bytes.
    for _ in range(2):
        count, size = struct.unpack(">8xII", package.read(16))
        offsets = dict(struct.iter_unpack(">I4xI4x", package.read(16 * count)))
        values = package.read(size + -size % 8)
    name, version = (values[offsets[tag] :].partition(b"\0")[0].decode() for tag in (RPMTAG_NAME, RPMTAG_VERSION))
    return name, version


def package_format(path: str) -> str:
    return "rpm" if path.endswith(".rpm") else "deb"


def package_version(path: str) -> str:
    """Reads the version of a package, so that the controller needs neither dpkg nor rpm."""
    try:
        with open(path, "rb") as package:
            name, version = read_rpm(package) if package_format(path) == "rpm" else read_deb(package)
        if name != "overlay":
            raise ValueError("it contains the package " + name)
        return version
    except (OSError, ValueError, KeyError, struct.error, tarfile.TarError) as error:
        raise AnsibleFilterError(
            f"cannot read {path}: {error}: set overlay_package to a package from `cargo xtask dist`"
        ) from error


def merge_config(settings: dict[str, Any], transport: str, public_addresses: list[str]) -> dict[str, Any]:
    """Adds the role's own variables to `settings`. Defaults are omitted, because release 0.4 rejects these keys."""
    added: dict[str, Any] = {}
    if transport != "auto":
        added["transport"] = transport
    if public_addresses:
        added["public_addresses"] = public_addresses
    return {**settings, "data_plane": {**settings.get("data_plane", {}), **added}} if added else settings


def config_text(settings: dict[str, Any]) -> str:
    """Renders nested settings as TOML. The agent's values are written alike in TOML and JSON."""

    def table(path: list[str], values: dict[str, Any]) -> str:
        text = f"\n[{'.'.join(path)}]\n" if path else ""
        for key, value in sorted(values.items()):
            if not isinstance(value, dict):
                text += f"{key} = {json.dumps(value, ensure_ascii=False)}\n"
        for key, value in sorted(values.items()):
            if isinstance(value, dict):
                text += table(path + [key], value)
        return text

    return CONFIG_HEADER + table([], settings)


def dropping_chains(listing: dict[str, Any] | None) -> list[str]:
    """Returns the nftables input chains that drop by default, as `FAMILY TABLE CHAIN`."""
    chains = [item["chain"] for item in (listing or {}).get("nftables", []) if "chain" in item]
    return [
        "{family} {table} {name}".format(**chain)
        for chain in chains
        if (chain.get("hook"), chain.get("policy")) == ("input", "drop")
        and chain["family"] in ("inet", "ip", "ip6")
        # iptables-nft owns the chains named INPUT, and rejects a table with foreign rules. It does
        # not use the family inet.
        and (chain["name"] != "INPUT" or chain["family"] == "inet")
    ]


def ufw_has_rule(added: str, port: str) -> bool:
    """Tests whether `ufw show added` has an incoming rule for `PORT/PROTOCOL` or `esp`."""
    number, _, protocol = port.partition("/")
    for rule in added.splitlines():
        rule = rule.split(" comment ")[0]
        words = re.split(r"[ ,/]", rule)
        other = {"tcp": "udp", "udp": "tcp"}.get(protocol)
        is_incoming = words[0] == "ufw" and not {"out", "route"} & set(words)
        if is_incoming and number in re.split(r"[ ,]|/(?=tcp|udp)", rule) and other not in words:
            return True
    return False


class FilterModule:
    def filters(self) -> dict[str, Callable[..., Any]]:
        return {
            "overlay_default_name": default_name,
            "overlay_package_format": package_format,
            "overlay_package_version": package_version,
            "overlay_merge_config": merge_config,
            "overlay_config_text": config_text,
            "overlay_dropping_chains": dropping_chains,
            "overlay_ufw_has_rule": ufw_has_rule,
        }
