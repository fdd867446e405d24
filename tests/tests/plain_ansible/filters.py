"""Unit tests of the Ansible role's filter plugins. `lint.rs` runs them."""

from __future__ import annotations

import json
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path
from typing import Any

import overlay_cluster
import overlay_host
from ansible.errors import AnsibleFilterError
from overlay_cluster import Host, Object


def node(number: int, role: str = "worker", **fields: Any) -> Object:
    """Returns an item of `overlay node ls`."""
    address = f"192.0.2.{number}"
    return {
        "id": f"id{number}",
        "name": f"n{number}",
        "role": role,
        "status": "ready",
        "manager_status": None,
        "control": f"{address}:7790",
        "vteps": [address],
        "self": False,
        **fields,
    }


def empty_host(number: int, **fields: Any) -> Host:
    return {
        "name": f"n{number}",
        "addresses": [f"192.0.2.{number}"],
        "labels": {},
        "package": "",
        "wanted_package": "1",
        "is_installed": False,
        "has_apply": False,
        "has_state": False,
        "status": None,
        "nodes": None,
        "networks": None,
        "routes4": [],
        "routes6": [],
        **fields,
    }


def member(number: int, nodes: list[Object], quorum: bool = True, cluster: str = "c1") -> Host:
    nodes = [{**it, "self": it["name"] == f"n{number}"} for it in nodes]
    own = next(it for it in nodes if it["self"])
    status = {"state": "member", "cluster": cluster, "node": own, "managers": {"quorum": quorum}}
    return empty_host(number, is_installed=True, has_apply=True, status=status, nodes=nodes, networks=[])


def plan(hosts: list[Host], managers: str, workers: str = "", **arguments: Any) -> Object:
    """Plans a run that reaches `hosts`. `managers` and `workers` are names separated by spaces."""
    defaults: Object = {"outside": {}, "names": f"{managers} {workers}".split(), "networks": [], "max_removals": 2}
    return overlay_cluster.plan(
        {host["name"]: host for host in hosts},
        managers=managers.split(),
        workers=workers.split(),
        **{**defaults, **arguments},
    )


def names(nodes: list[Object]) -> list[str]:
    return [it["name"] for it in nodes]


class SitesTest(unittest.TestCase):
    def test_only_the_encrypted_path_must_cross_nat(self) -> None:
        def failures(reason: str, mtu: int | None, problem: str = "no response on the plain path") -> list[str]:
            paths = [{"network": "plain", "mtu": None}, {"network": "encrypted", "mtu": mtu}]
            result = {"node": "b", "problem": problem, "paths": paths, "route": {"reason": reason}}
            return overlay_cluster.unreachable_pairs({"stdout": json.dumps([result])}, "a", ["a", "b"], 2)

        self.assertEqual(failures("nat", 1400), [])
        self.assertTrue(failures("nat", None))
        self.assertTrue(failures("nat", 1400, "its status is down"))
        self.assertTrue(failures("direct", 1400))

    def test_pair_with_only_an_unencrypted_network_fails_across_nat(self) -> None:
        paths = [{"network": "plain", "mtu": None}]
        result = {"node": "b", "problem": "no response on the plain path", "paths": paths, "route": {"reason": "nat"}}
        self.assertTrue(overlay_cluster.unreachable_pairs({"stdout": json.dumps([result])}, "a", ["a", "b"], 1))

    def test_transport_and_public_addresses_are_written_only_if_set(self) -> None:
        self.assertEqual(overlay_host.merge_config({}, "auto", []), {})
        merged = overlay_host.merge_config({"data_plane": {"xdp": "off"}}, "udp", ["203.0.113.7"])
        self.assertEqual(merged["data_plane"], {"xdp": "off", "transport": "udp", "public_addresses": ["203.0.113.7"]})


class PlanTest(unittest.TestCase):
    def assert_refused(self, result: Object, reason: str) -> None:
        self.assertIn(reason, "\n".join(result["errors"]))

    def test_first_manager_creates_the_cluster(self) -> None:
        result = plan([empty_host(1), empty_host(2)], "n2", "n1")
        self.assertEqual((result["errors"], result["founder"], result["joining"]), ([], "n2", ["n2", "n1"]))

    def test_no_cluster_is_created_while_a_host_is_unreachable_or_excluded(self) -> None:
        self.assert_refused(plan([empty_host(1)], "n1 n2"), "n2 may be")
        self.assert_refused(plan([empty_host(1)], "n1 n2", outside={"n2": empty_host(2)}), "n2 may be")

    def test_only_a_downgrade_of_the_package_is_refused(self) -> None:
        versions = ["0.6.0", "0.6.0+git20270101000000.f9", "0.6.0+git20270102000000.a0", "0.9.1", "0.10.0"]
        for older, newer in zip(versions, versions[1:]):
            self.assert_refused(plan([empty_host(1, package=newer, wanted_package=older)], "n1"), "cannot downgrade n1")
            for wanted in ["", older, newer]:
                host = empty_host(1, is_installed=True, package=older, wanted_package=wanted)
                self.assertEqual(plan([host], "n1")["errors"], [])

    def test_stopped_agent_with_state_counts_as_a_cluster(self) -> None:
        self.assertIsNone(plan([empty_host(1), empty_host(2, has_state=True)], "n1 n2")["founder"])

    def test_new_first_manager_replaces_its_node_and_joins_the_others(self) -> None:
        nodes = [node(1, "manager"), node(2, "manager"), node(3, "manager")]
        result = plan([empty_host(1), member(2, nodes), member(3, nodes)], "n1 n2 n3")
        self.assertEqual((result["errors"], result["founder"], result["control"]), ([], None, "n2"))
        self.assertEqual(names(result["remove"]), ["n1"])
        self.assertEqual(result["join_addresses"], ["192.0.2.2:7790", "192.0.2.3:7790"])

    def test_cluster_without_a_quorum_is_refused(self) -> None:
        host = member(1, [node(1, "manager"), node(2, "manager", status="down")], quorum=False)
        self.assert_refused(plan([host], "n1"), "no reachable manager has a quorum")

    def test_lost_nodes_are_removed_and_the_leader_is_evicted_last(self) -> None:
        leader = node(2, "manager", manager_status="leader")
        host = member(1, [node(1, "manager"), leader, node(3, "manager"), node(4), node(5, status="down")])
        result = plan([host], "n1", max_removals=4)
        self.assertEqual((names(result["remove"]), names(result["evict"])), (["n5"], ["n4", "n3", "n2"]))
        self.assert_refused(plan([host], "n1", max_removals=3), "the inventory lacks 4 nodes")

    def test_partial_run_evicts_no_node(self) -> None:
        host = member(1, [node(1, "manager"), node(2), node(3)])
        result = plan([host], "n1", "n2")
        self.assertEqual((result["evict"], result["postponed"]), ([], ["n3"]))
        result = plan([host], "n1", "n2", names=None)
        self.assertEqual((result["evict"], result["postponed"], result["remove"]), ([], [], []))

    def test_inconsistent_hosts_are_refused(self) -> None:
        first = member(1, [node(1, "manager")])
        for second, reason in [
            (member(2, [node(2, "manager")], cluster="c2"), "different clusters"),
            (member(2, [node(2, vteps=["192.0.2.9"])]), "is in the cluster as n2 (192.0.2.9)"),
            (empty_host(2, addresses=["192.0.2.1"]), "both use 192.0.2.1"),
            (empty_host(2, addresses=["n2.example.com"]), "set overlay_advertise_address"),
            (empty_host(2, wanted_package=""), "set overlay_package"),
            (empty_host(2, status={"state": "evicted"}), "the cluster has removed n2"),
            (empty_host(2, status={"state": "locked"}), "n2 is locked"),
            (empty_host(2, name="N_2"), "not a valid node name"),
        ]:
            with self.subTest(reason):
                self.assert_refused(plan([first, second], "n1", "n2"), reason)
        self.assert_refused(plan([first], "n1", "n1"), "remove it from one group")
        self.assert_refused(plan([first], "", "n1"), "overlay_managers is empty")

    def test_hosts_share_an_address_only_across_sites(self) -> None:
        def run(first: Object, second: Object) -> Object:
            hosts = [empty_host(1, labels=first), empty_host(2, labels=second, addresses=["192.0.2.1"])]
            return plan(hosts, "n1", "n2")

        self.assertEqual(run({"site": "a"}, {"site": "b"})["errors"], [])
        self.assert_refused(run({"site": "a"}, {"site": "a"}), "both use 192.0.2.1")
        self.assert_refused(run({"site": "a"}, {}), "both use 192.0.2.1")

    def test_host_in_a_site_may_have_a_placeholder_address(self) -> None:
        def run(listed: str, labels: Object) -> Object:
            return plan([{**member(1, [node(1, "manager", vteps=[listed])]), "labels": labels}], "n1")

        self.assertEqual(run("fd12::1", {"site": "a"})["errors"], [])
        self.assert_refused(run("fd12::1", {}), "is in the cluster as n1")
        self.assert_refused(run("192.0.2.9", {"site": "a"}), "is in the cluster as n1")

    def test_subnets_must_not_overlap_networks_or_foreign_routes(self) -> None:
        host = member(1, [node(1, "manager")])
        host["networks"] = [{"name": "old", "subnets": [{"subnet": "10.1.0.0/16"}]}]
        host["routes4"] = [
            {"dst": "default", "dev": "eth0"},
            {"dst": "10.2.0.7", "dev": "wg0"},
            {"dst": "10.3.0.0/24", "dev": "ovlg1"},
            {"dst": "10.3.0.0/24", "type": "unreachable", "metric": 1 << 30},
        ]
        host["routes6"] = [{"dst": "fd00::/48", "dev": "eth0"}]

        def with_subnets(subnets: list[str], *others: Object) -> Object:
            return plan([host], "n1", networks=[{"name": "new", "subnets": subnets}, *others])

        self.assert_refused(with_subnets(["10.1.2.0/24"]), "10.1.0.0/16 of network old")
        self.assert_refused(with_subnets(["10.2.0.0/24"]), "10.2.0.7/32 (wg0) on n1")
        self.assert_refused(with_subnets(["fd00::/64"]), "fd00::/48 (eth0)")
        self.assert_refused(with_subnets(["10.4.0.1/24"]), "invalid subnet")
        self.assert_refused(with_subnets([]), "has no subnets")
        self.assertEqual(with_subnets(["10.3.0.0/24"])["errors"], [])
        self.assertEqual(with_subnets(["10.1.2.0/24"], {"name": "old", "state": "absent"})["errors"], [])


def status(role: str = "manager", ready: int = 3, closed: int = 0, **managers: Any) -> Object:
    """Returns the result of `overlay status`, by default that of a healthy manager."""
    return {
        "state": "member",
        "node": {"role": role},
        "managers": {"total": 3, "reachable": 3, "voters": 3, "quorum": True, "leader": "n1", **managers},
        "nodes": {"ready": ready},
        "encryption": {"closed": [{}] * closed},
    }


class WaitTest(unittest.TestCase):
    def test_restarted_node_must_be_as_healthy_as_before(self) -> None:
        for healthy in [status(), status("worker", leader=None, voters=None), status(ready=2, closed=1)]:
            self.assertTrue(overlay_cluster.has_recovered(json.dumps(healthy), healthy), healthy)
        worse = [status(leader=None), status(voters=2), status(reachable=2), status(quorum=False)]
        for now in [*worse, status(ready=2), status(closed=1), {"state": "locked"}]:
            self.assertFalse(overlay_cluster.has_recovered(json.dumps(now), status()), now)
        self.assertFalse(overlay_cluster.has_recovered("", status()))

    def test_eviction_needs_every_manager_as_a_reachable_voter(self) -> None:
        self.assertTrue(overlay_cluster.all_managers_vote(json.dumps(status())))
        for output in ["", json.dumps(status(voters=2)), json.dumps(status(reachable=2))]:
            self.assertFalse(overlay_cluster.all_managers_vote(output), output)


class FinalCheckTest(unittest.TestCase):
    def test_one_unconstrained_network_of_each_kind_is_probed(self) -> None:
        networks: list[Object] = [
            {"name": "gone", "state": "absent"},
            {"name": "zoned", "constraints": ["node.zone"]},
            {"name": "first"},
            {"name": "second", "encrypted": True},
            {"name": "plain", "encrypted": False},
        ]
        self.assertEqual(overlay_cluster.probe_networks(networks), ["first", "plain"])

    def test_failed_and_missing_probes_are_reported(self) -> None:
        results = [
            {"node": "good", "problem": None, "paths": [{}]},
            {"node": "blocked", "problem": "no response", "paths": [{}]},
            {"node": "late", "problem": None, "paths": []},
            {"node": "drained", "problem": None, "paths": []},
        ]
        pairs = overlay_cluster.unreachable_pairs({"stdout": json.dumps(results)}, "a", ["a", "good", "late"], 1)
        self.assertEqual([it.split(":")[0] for it in pairs], ["a cannot reach blocked", "a cannot reach late"])
        pairs = overlay_cluster.unreachable_pairs({"stdout": "", "stderr": "no agent"}, "a", [], 0)
        self.assertEqual(pairs, ["a cannot probe the other nodes: no agent"])

    def test_change_has_a_diff_only_on_request(self) -> None:
        change = {"kind": "node", "name": "a", "action": "configured", "before": {"x": 1}, "after": {"x": 2}}
        self.assertEqual(overlay_cluster.describe_change(change, False), ["node a configured"])
        self.assertIn('+  "x": 2', overlay_cluster.describe_change(change, True))


class HostTest(unittest.TestCase):
    def test_default_name_is_a_dns_label(self) -> None:
        for host, name in [("Web_1.example.com", "web-1"), ("192.0.2.1", "192-0-2-1"), ("fd00::1", "fd00-1")]:
            self.assertEqual(overlay_host.default_name(host), name)

    def test_version_is_read_only_from_a_package_of_the_overlay(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            control, package = Path(directory, "root/DEBIAN/control"), f"{directory}/a.deb"
            control.parent.mkdir(parents=True)
            control.parent.chmod(0o755)

            def build(name: str) -> str:
                control.write_text(f"Package: {name}\nVersion: 1.2+git3\nArchitecture: all\n")
                command = ["dpkg-deb", "-Zxz", "--build", f"{directory}/root", package]
                subprocess.run(command, check=True, capture_output=True)
                return package

            self.assertEqual(overlay_host.package_version(build("overlay")), "1.2+git3")
            for path in [build("other"), str(control), f"{directory}/missing"]:
                with self.assertRaisesRegex(AnsibleFilterError, "set overlay_package"):
                    overlay_host.package_version(path)

    def test_version_is_read_only_from_an_rpm_of_the_overlay(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            spec, package = Path(directory, "a.spec"), Path(directory, "a.rpm")

            def build(name: str) -> str:
                spec.write_text(f"Name: {name}\nVersion: 1.2+git3\nRelease: 1\nSummary: a\nLicense: MIT\n%description\n%files\n")
                macros = [f"_topdir {directory}", f"_rpmdir {directory}", "_rpmfilename a.rpm"]
                command = ["rpmbuild", "-bb", str(spec), *(f"--define={it}" for it in macros)]
                subprocess.run(command, check=True, capture_output=True)
                return str(package)

            self.assertEqual(overlay_host.package_version(build("overlay")), "1.2+git3")
            whole = package.read_bytes()
            for content in [b"", whole[:100], whole[:200], Path(build("other")).read_bytes()]:
                package.write_bytes(content)
                with self.assertRaisesRegex(AnsibleFilterError, "set overlay_package"):
                    overlay_host.package_version(str(package))

    def test_configuration_round_trips_as_toml(self) -> None:
        settings = {"a": {"inner": {"on": True}, "list": ["é", 'b"\n'], "port": 1}, "top": "x"}
        self.assertEqual(tomllib.loads(overlay_host.config_text(settings)), settings)

    def test_only_native_input_chains_that_drop_are_selected(self) -> None:
        chain = {"family": "inet", "table": "t", "name": "c", "hook": "input", "policy": "drop"}
        variants = [{}, {"policy": "accept"}, {"hook": "forward"}, {"family": "bridge"}]
        variants += [{"name": "INPUT", "family": it} for it in ("inet", "ip", "ip6")]
        listing = {"nftables": [{"metainfo": {}}] + [{"chain": {**chain, **it}} for it in variants]}
        self.assertEqual(overlay_host.dropping_chains(listing), ["inet t c", "inet t INPUT"])
        self.assertEqual(overlay_host.dropping_chains(None), [])

    def test_ufw_rule_counts_only_for_its_incoming_port_and_protocol(self) -> None:
        for rule, port, expected in [
            ("ufw deny 7790/tcp", "7790/tcp", True),
            ("ufw allow 7790", "7790/udp", True),
            ("ufw allow 22,7790/tcp", "7790/tcp", True),
            ("ufw allow from 10.0.0.0/8 to any port 7790 proto tcp", "7790/tcp", True),
            ("ufw allow to any proto esp", "esp", True),
            ("ufw allow 7790/tcp", "7790/udp", False),
            ("ufw allow 17790/tcp", "7790/tcp", False),
            ("ufw allow out 7790/tcp", "7790/tcp", False),
            ("ufw route allow 7790/tcp", "7790/tcp", False),
            ("ufw allow 22/tcp comment 'not 7790 '", "7790/tcp", False),
        ]:
            with self.subTest(rule):
                self.assertEqual(overlay_host.ufw_has_rule(rule, port), expected)


class Routes(unittest.TestCase):
    def test_file_omits_the_routes_of_unjoined_nodes_and_their_hosts(self) -> None:
        routes = [
            {"name": "a", "network": "blue", "via": ["n1", "n2=192.0.2.7"]},
            {"name": "b", "network": "blue", "via": [{"node": "n1"}]},
        ]
        file = {"hosts": [{"node": "n1", "network": "blue", "routes": ["a"]}, {"node": "n3", "network": "blue"}]}
        self.assertEqual(overlay_cluster.with_routes(file, [], []), file)
        self.assertEqual(overlay_cluster.with_routes(file, routes, []), {**file, "routes": routes})
        self.assertEqual(overlay_cluster.with_routes(file, routes, ["n2"]), {"hosts": file["hosts"][1:], "routes": routes[1:]})


if __name__ == "__main__":
    unittest.main()
