"""The Kubernetes backend's failure policy, and its reading of pod states."""

import json

import pytest

from ps.launch.engines import kubernetes
from ps.launch.engines.base import BackendRequest

CRASHED = {"terminated": {"exitCode": 1, "message": "Traceback\nNo module named 'ps'\n"}}


def test_evictions_do_not_count_as_failures():
    spec = json.loads(kubernetes.describe_plan(BackendRequest(None, "--image ps", 2)).split("\n---\n")[0])["spec"]
    [rule] = spec["podFailurePolicy"]["rules"]
    assert rule == {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
    assert spec["template"]["spec"]["restartPolicy"] == "Never", "the API server refuses the policy otherwise"


@pytest.mark.parametrize("kind", ["containerStatuses", "initContainerStatuses"])
@pytest.mark.parametrize(
    ("state", "failures", "expected"),
    [
        ({"waiting": {"reason": "ContainerCreating"}}, "0", ("", False)),
        ({"terminated": {"exitCode": 0}}, "1", ("", False)),
        ({"waiting": {"reason": "ErrImagePull", "message": "429"}}, "0", ("ErrImagePull: 429", False)),
        ({"waiting": {"reason": "ImagePullBackOff"}}, "0", ("ImagePullBackOff: ps", False)),
        ({"waiting": {"reason": "InvalidImageName"}}, "0", ("InvalidImageName: ps", True)),
        (CRASHED, "0", ("No module named 'ps'", False)),
        (CRASHED, "1", ("No module named 'ps'", True)),
    ],
)
def test_only_lasting_problems_abort_the_start(kind, state, failures, expected):
    metadata = {"annotations": {"batch.kubernetes.io/job-index-failure-count": failures}}
    pod = {"metadata": metadata, "status": {kind: [{"image": "ps", "state": state}]}}
    assert kubernetes._pod_problem(pod) == expected
