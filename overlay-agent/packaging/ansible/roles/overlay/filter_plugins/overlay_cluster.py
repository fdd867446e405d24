"""Filters that compare the inventory with the cluster.

These decisions are made on the controller, because they precede the installation of the CLI.
"""

from __future__ import annotations

import difflib
import ipaddress
import itertools
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, Union

# A JSON object from the inventory or from the output of `overlay`.
Object = dict[str, Any]
# The output of files/inspect.sh. A host of the play also has the fields of `overlay_wanted`.
Host = dict[str, Any]
Subnet = Union[ipaddress.IPv4Network, ipaddress.IPv6Network]

# The metric of the overlay's own `unreachable` routes.
OWN_ROUTE_METRIC = 1 << 30
# The cluster lists a node under an address from this range if a node in another site has its address.
PLACEHOLDER_RANGE = ipaddress.ip_network("fd00::/8")


def state(host: Host) -> str:
    """Returns the agent's state, or infers it from the disk if the agent does not run."""
    if host["status"]:
        return host["status"]["state"]
    return "agent_down" if host["has_state"] else "no_cluster"


def present(items: list[Object]) -> list[Object]:
    return [item for item in items if item.get("state", "present") != "absent"]


def router_node(router: str | Object) -> str:
    return router.get("node", "") if isinstance(router, dict) else str(router).partition("=")[0]


def with_routes(file: Object, routes: list[Object], unjoined: list[str]) -> Object:
    """Adds `routes` to a cluster file.

    In check mode, the `unjoined` nodes are not members yet. The file then omits their routes.
    """
    if not routes:
        return file
    omitted = [route for route in present(routes) if any(router_node(it) in unjoined for it in route.get("via") or [])]
    result = {**file, "routes": [route for route in routes if route not in omitted]}
    if omitted and "hosts" in file:
        names = {(route["network"], route["name"]) for route in omitted}
        result["hosts"] = [
            host for host in file["hosts"] if not any((host.get("network"), name) in names for name in host.get("routes", []))
        ]
    return result


def overlap(first: Subnet, second: Subnet) -> bool:
    return first.version == second.version and first.overlaps(second)


def foreign_routes(host: Host) -> Iterator[tuple[Subnet, str]]:
    for route in host["routes4"] + host["routes6"]:
        device = route.get("dev", "no device")
        is_own = device.startswith(("ovl-", "ovlg")) or (
            route.get("type") == "unreachable" and route.get("metric") == OWN_ROUTE_METRIC
        )
        if route.get("dst", "default") != "default" and not is_own:
            yield ipaddress.ip_network(route["dst"], strict=False), device


def check_subnets(networks: list[Object], existing: list[Object], hosts: dict[str, Host]) -> Iterator[str]:
    subnets = []
    for network in present(networks):
        if not network.get("subnets"):
            yield f"network {network['name']} has no subnets: add `subnets`, so that the role can check them"
        for text in network.get("subnets") or []:
            try:
                subnets.append((ipaddress.ip_network(text), network["name"]))
            except ValueError as error:
                yield f"network {network['name']} has an invalid subnet: {error}"
    listed = {network["name"] for network in networks}
    unlisted = [
        (ipaddress.ip_network(subnet["subnet"]), network["name"])
        for network in existing
        if network["name"] not in listed
        for subnet in network["subnets"]
    ]
    pairs = itertools.chain(itertools.combinations(subnets, 2), itertools.product(subnets, unlisted))
    for (subnet, network), (other, holder) in pairs:
        if overlap(subnet, other):
            yield f"subnet {subnet} of network {network} overlaps {other} of network {holder}: choose another subnet"
    for name, host in hosts.items():
        for (subnet, network), (route, device) in itertools.product(subnets, foreign_routes(host)):
            if overlap(subnet, route):
                yield (
                    f"subnet {subnet} of network {network} overlaps the route to {route} ({device}) "
                    f"on {name}: choose another subnet"
                )


def are_in_different_sites(first: Host, second: Host) -> bool:
    sites = {host["labels"].get("site") for host in (first, second)}
    return len(sites) == 2 and None not in sites


def has_addresses(node: Object, host: Host, addresses: list[str]) -> bool:
    """Tests whether the cluster lists `node` with `addresses`, or with a placeholder for them."""
    unexpected = set(node["vteps"]) - set(addresses)
    if unexpected and "site" in host["labels"]:
        return all(ipaddress.ip_address(text) in PLACEHOLDER_RANGE for text in unexpected)
    return set(node["vteps"]) == set(addresses)


def is_downgrade(host: Host) -> bool:
    """Compares versions such as 0.6.0 and 0.6.0+gitTIME.COMMIT."""
    wanted, installed = ([int(it) for it in re.findall(r"\d+", host[key])] for key in ("wanted_package", "package"))
    return bool(wanted) and wanted < installed


def check_hosts(hosts: dict[str, Host]) -> Iterator[str]:
    owners: dict[str, str] = {}
    address_users: dict[str, list[str]] = {}
    for name, host in hosts.items():
        node = host["name"]
        if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", node):
            yield f"`{node}` is not a valid node name: set overlay_node_name for {name}"
        try:
            addresses = [str(ipaddress.ip_address(text)) for text in host["addresses"]]
        except ValueError as error:
            yield f"{error}: set overlay_advertise_address for {name}"
            continue
        if owners.setdefault(node, name) != name:
            yield f"{owners[node]} and {name} both use {node}: give each host its own name"
        for address in dict.fromkeys(addresses):
            for other in address_users.setdefault(address, []):
                if not are_in_different_sites(hosts[other], host):
                    yield (
                        f"{other} and {name} both use {address}: give each host its own address, "
                        "or set the label `site` on both if they are in different sites"
                    )
            address_users[address].append(name)
        if not host["is_installed"] and not host["wanted_package"]:
            yield f"the overlay is not installed on {name}: set overlay_package"
        if is_downgrade(host):
            yield (
                f"cannot downgrade {name} from {host['package']} to {host['wanted_package']}, because an older "
                "release may be unable to read the node's state: set overlay_package to the installed or a newer version"
            )
        if state(host) == "evicted":
            yield (
                f"the cluster has removed {name}: delete the host from the inventory, "
                "or run `overlay leave --force` on it if you trust it"
            )
        elif state(host) not in ("member", "no_cluster", "agent_down"):
            yield f"the node on {name} is {state(host)}: follow the advice of `overlay status` on that host"
        for own in (node for node in host["nodes"] or [] if node["self"]):
            if own["name"] != node or not has_addresses(own, host, addresses):
                yield (
                    f"{name} is in the cluster as {own['name']} ({', '.join(own['vteps'])}), not as {node} "
                    f"({', '.join(addresses)}): correct overlay_node_name and overlay_advertise_address, "
                    "or change the node with `overlay node update`"
                )


def check_groups(managers: list[str], workers: list[str]) -> Iterator[str]:
    if not managers:
        yield "the group overlay_managers is empty: add one, three or five hosts"
    for name in sorted(set(managers) & set(workers)):
        yield f"{name} is in overlay_managers and in overlay_workers: remove it from one group"


def check_single_cluster(hosts: dict[str, Host]) -> Iterator[str]:
    clusters = {name: (host["status"] or {}).get("cluster") for name, host in hosts.items()}
    if len(set(filter(None, clusters.values()))) > 1:
        listing = ", ".join(f"{name} in {cluster}" for name, cluster in clusters.items() if cluster)
        yield f"the hosts are in different clusters ({listing}): run `overlay leave` on the wrong ones"


def find_control_host(hosts: dict[str, Host], inventory: list[str]) -> str | None:
    """Returns the first host that is a manager with a quorum. The role runs its commands there."""
    for name in inventory:
        if name in hosts and state(hosts[name]) == "member":
            status = hosts[name]["status"]
            if status["node"]["role"] == "manager" and status["managers"]["quorum"] and hosts[name]["nodes"]:
                return name
    return None


def plan(
    inspected: dict[str, Host],
    outside: dict[str, Host],
    names: list[str] | None,
    managers: list[str],
    workers: list[str],
    networks: list[Object],
    max_removals: int,
) -> Object:
    """Decides what the run does.

    `inspected` has the reachable hosts of the play, and `outside` has the reachable managers that
    `--limit` excludes. `names` has the node name of every inventory host, or None if the play is
    limited.
    """
    hosts = {**outside, **inspected}
    inventory = managers + workers
    unknown = [name for name in inventory if name not in hosts]
    members = [name for name, host in hosts.items() if state(host) != "no_cluster"]
    control = find_control_host(hosts, inventory)
    nodes = hosts[control]["nodes"] if control else []
    errors = [
        *check_groups(managers, workers),
        *check_hosts(inspected),
        *check_single_cluster(hosts),
        *check_subnets(networks, hosts[control]["networks"] if control else [], inspected),
    ]
    errors += [f"{name} is in neither overlay_managers nor overlay_workers" for name in inspected if name not in inventory]
    if not members and (unknown or outside):
        errors.append(
            f"no host of this run is in a cluster, but {', '.join(unknown + list(outside))} may be: "
            "the role creates a cluster only if the run includes and reaches every host"
        )
    elif members and not control and all(state(host) != "agent_down" for host in inspected.values()):
        errors.append(
            f"a cluster exists on {', '.join(members)}, but no reachable manager has a quorum: "
            "start the managers, or see \"Loss of quorum\" in the manual"
        )

    joining = [name for name in inventory if name in inspected and state(inspected[name]) == "no_cluster"]
    joining_names = {inspected[name]["name"] for name in joining}
    unlisted = [node for node in nodes if names is not None and node["name"] not in names]
    if len(unlisted) > max_removals:
        errors.append(
            f"the inventory lacks {len(unlisted)} nodes ({', '.join(node['name'] for node in unlisted)}): "
            "use the complete inventory, or raise overlay_max_removals to remove them"
        )
    lost = [node for node in unlisted if node["status"] in ("down", "left")]
    replaced = [node for node in nodes if node["name"] in joining_names]
    running = [node for node in unlisted if node not in lost]
    current = {node["name"] for node in nodes} - joining_names
    return {
        "errors": errors,
        "control": control,
        "has_apply": bool(control) and hosts[control]["has_apply"],
        "founder": managers[0] if managers and not members else None,
        "joining": joining,
        "has_stopped_hosts": any(state(host) != "member" for host in inspected.values()),
        "join_addresses": [
            node["control"]
            for node in sorted(nodes, key=lambda node: not node["self"])
            if node["role"] == "manager" and node["status"] == "ready" and node not in replaced
        ],
        "vxlan_port": (hosts[control]["status"].get("vxlan") or {}).get("port") if control else None,
        "remove": [summarize(node) for node in lost + replaced],
        # An unreachable host may be one of these nodes under another name. The leader goes last.
        "evict": [] if unknown else [summarize(node) for node in sorted(running, key=removal_order)],
        "postponed": [node["name"] for node in running] if unknown else [],
        "nodes": [
            {"name": host["name"], "role": "manager" if name in managers else "worker", "labels": host["labels"]}
            for name, host in inspected.items()
            if host["name"] in current
        ],
        "hosts": [
            {**network, "node": host["name"]}
            for host in inspected.values()
            if host["name"] in current
            for network in host.get("host_networks", [])
        ],
        "unjoined": [host["name"] for host in inspected.values() if host["name"] not in current],
    }


def summarize(node: Object) -> Object:
    return {key: node[key] for key in ("id", "name", "role")}


def removal_order(node: Object) -> tuple[bool, bool]:
    return (node["role"] == "manager", node["manager_status"] == "leader")


def has_recovered(output: str, before: Object) -> bool:
    """Tests whether the output of `overlay status` is as healthy as the status before a restart."""
    now = json.loads(output or "{}")
    if now.get("state") != "member":
        return False
    managers = now["managers"]
    return bool(
        managers["quorum"]
        # Only a manager knows the leader and the voters.
        and (managers["leader"] or now["node"]["role"] != "manager")
        and (managers["voters"] or 0) >= (before["managers"].get("voters") or 0)
        and managers["reachable"] >= before["managers"]["reachable"]
        and now["nodes"]["ready"] >= before["nodes"]["ready"]
        and len(now["encryption"]["closed"]) <= len(before["encryption"]["closed"])
    )


def all_managers_vote(output: str) -> bool:
    """Tests whether a manager's output of `overlay status` shows every manager as a reachable voter."""
    managers = json.loads(output or "{}").get("managers")
    return bool(managers and managers["reachable"] == managers["voters"] == managers["total"])


def probe_networks(networks: list[Object]) -> list[str]:
    """Selects one encrypted and one unencrypted network that every node may use."""
    selected: dict[bool, str] = {}
    for network in present(networks):
        if not network.get("constraints"):
            selected.setdefault(network.get("encrypted", True), network["name"])
    return list(selected.values())


def works_across_nat(result: Object) -> bool:
    """Tests whether a node behind NAT responded on the encrypted path. Unencrypted networks do not cross NAT."""
    if (result.get("route") or {}).get("reason") != "nat" or (result["problem"] or "").startswith("its status is"):
        return False
    encrypted = [path for path in result["paths"] if path["network"] != "plain"]
    return bool(encrypted) and all(path["mtu"] for path in encrypted)


def unreachable_pairs(output: Object, node: str, probing: list[str], path_count: int) -> list[str]:
    """Lists the failures in the output of `overlay ping --all` on `node`.

    Two nodes in `probing` must have probed `path_count` paths.
    """
    if not output.get("stdout"):
        return [f"{node} cannot probe the other nodes: {output.get('stderr')}"]
    pairs = []
    for result in json.loads(output["stdout"]):
        if works_across_nat(result):
            continue
        problem = result["problem"]
        if not problem and {node, result["node"]} <= set(probing) and len(result["paths"]) < path_count:
            problem = "gossip has not announced that node's endpoint"
        if problem:
            pairs.append(f"{node} cannot reach {result['node']}: {problem}")
    return pairs


def describe_change(change: Object, with_diff: bool) -> list[str]:
    """Renders a change that `overlay apply` reports, as a list of lines."""
    lines = ["{kind} {name} {action}".format(**change)]
    if with_diff:
        before, after = (
            json.dumps(change[key], indent=2, sort_keys=True).splitlines() if change[key] else []
            for key in ("before", "after")
        )
        lines += difflib.unified_diff(before, after, "before", "after", lineterm="")
    return lines


class FilterModule:
    def filters(self) -> dict[str, Callable[..., Any]]:
        return {
            "overlay_state": state,
            "overlay_present": present,
            "overlay_with_routes": with_routes,
            "overlay_plan": plan,
            "overlay_has_recovered": has_recovered,
            "overlay_all_managers_vote": all_managers_vote,
            "overlay_probe_networks": probe_networks,
            "overlay_unreachable_pairs": unreachable_pairs,
            "overlay_describe_change": describe_change,
        }
