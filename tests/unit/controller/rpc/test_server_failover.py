"""Tests for the roles that joining servers get."""

from unittest import mock

import pytest

from ps.config import RunConfig
from ps.control.handshake import Hello
from ps.controller.core.replica_roles import ReplicaRoles
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.server_failover import Failover
from ps.controller.rpc.server_table import ServerTable
from ps.types import server_peer


def server(process):
    connection = ControlConnection(0)
    connection.hello = Hello("server", host="h", machine="h", memory_available=0, pid_namespace="", process=process)
    return connection


@pytest.mark.parametrize(
    ("evicted", "joining", "is_spare"),
    [("server 1.1", "server 1.1", True), ("server 1.1", "server 1.2", False), ("", "", False)],
)
def test_unresponsive_server_that_its_launcher_kills_gets_no_new_role(evicted, joining, is_spare):
    table = ServerTable(RunConfig(replicas=2), ReplicaRoles(), {server_peer(0): server("server 0.1")}, 1.5)
    table.evicted.append(server(evicted))
    job = mock.Mock(**{"core.shutdown.is_ending": False})
    failover, connection = Failover(job, mock.Mock(), table, mock.Mock()), server(joining)
    follows = failover.prepare_vacancy(connection.hello)
    assert (follows < 0, failover.put_on_standby(connection, connection.hello, follows)) == (is_spare, is_spare)
