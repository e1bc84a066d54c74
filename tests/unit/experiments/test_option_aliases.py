"""Option aliases in the [run] table of an experiment file."""

import pytest

from ps.experiments.config_file import Experiment


def experiment(**run):
    return Experiment(name="aliases", script="train.py", run=run, report={"metric": "loss", "best": "min"})


def test_pipeline_stages_is_stored_as_parts():
    assert experiment(pipeline_stages=2).run == {"parts": 2}


def test_both_spellings_are_rejected():
    with pytest.raises(ValueError, match="same option"):
        experiment(pipeline_stages=2, parts=2)
