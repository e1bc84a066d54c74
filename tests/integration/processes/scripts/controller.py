"""Run a controller until it is killed. Usage: FOLDER SERVERS WORKERS."""

import signal
import sys

from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
from tests.integration.processes.script_helpers import send_event

control = ControlServer(RunConfig(servers=int(sys.argv[2]), workers=int(sys.argv[3]), optimizer="add", timeout_s=20.0))
send_event("controller", control.start(), control.job.hex())
signal.pause()
