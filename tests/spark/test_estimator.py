"""`ps.spark.Estimator` in a Spark ML Pipeline, with executors in separate processes."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed (make acceptance installs it)")

import ps.spark
from ps.errors import ConfigError, PeerError
from tests.integration.processes.helpers import wait_until
from tests.spark import rows

pytestmark = [
    pytest.mark.acceptance,
    pytest.mark.filterwarnings("ignore:PySpark does not yet fully support pandas:FutureWarning"),
]

W = np.array([2.0, -3.0])


@pytest.fixture(scope="module")
def session() -> Iterator[Any]:
    """Start a session with two executors that can import the same modules as the driver."""
    from pyspark.sql import SparkSession

    python_path = os.pathsep.join(filter(None, [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")]))
    os.environ |= {"SPARK_LOCAL_IP": "127.0.0.1", "PYSPARK_PYTHON": sys.executable, "PYTHONPATH": python_path}
    builder = SparkSession.builder.master("local-cluster[2,1,1024]").config("spark.executor.memory", "1g")
    spark = builder.config("spark.ui.enabled", "false").config("spark.driver.host", "127.0.0.1").getOrCreate()
    spark.sparkContext.setLogLevel("OFF")
    yield spark
    gateway = spark.sparkContext._gateway
    spark.stop()
    gateway.shutdown()  # ends its thread


def test_pipeline_trains_predicts_saves_and_loads(session: Any, tmp_path: Path) -> None:
    from pyspark.ml import Pipeline, PipelineModel
    from pyspark.ml.feature import VectorAssembler

    x = np.random.default_rng(0).standard_normal((200, 2))
    table = [(*map(float, row), float(row @ W), f"row {number}") for number, row in enumerate(x)]
    frame = session.createDataFrame(table, ["x0", "x1", "y", "name"])
    estimator = ps.spark.Estimator(
        train=rows.train, predict=rows.predict, columns=["features"], workers=2, options={"optimizer": "sgd:lr=0.5"}
    )
    assembler = VectorAssembler(inputCols=["x0", "x1"], outputCol="features")
    model = Pipeline(stages=[assembler, estimator]).fit(frame)
    np.testing.assert_allclose(model.stages[1].values["w"], W, atol=1e-9)
    model.write().save(str(tmp_path / "model"))
    reloaded = PipelineModel.load(str(tmp_path / "model"))
    for pipeline in (model, reloaded):
        predictions = pipeline.transform(frame).select("y", "prediction", "name").collect()
        assert [row.name for row in predictions] == [row[3] for row in table]
        np.testing.assert_allclose([row.prediction for row in predictions], [row.y for row in predictions], atol=1e-8)
    Pipeline(stages=[estimator]).write().save(str(tmp_path / "estimator"))
    (loaded,) = Pipeline.load(str(tmp_path / "estimator")).getStages()
    assert loaded.getOrDefault("train") == "tests.spark.rows:train"


def test_errors_name_the_problem(session: Any, capfd: pytest.CaptureFixture[str]) -> None:
    frame = session.createDataFrame([(1.0, 2.0), (3.0, 4.0)], ["x", "y"])
    with pytest.raises(ConfigError, match="train: Executors cannot import"):
        ps.spark.Estimator(train=lambda client, data: None, predict=rows.predict)
    with pytest.raises(ConfigError, match="columns: expected some of x, y, got 'z'"):
        ps.spark.Estimator(train=rows.fail, predict=rows.predict, columns=["z"]).fit(frame)
    with pytest.raises(PeerError, match="fit: Training failed with exit code 1"):
        ps.spark.Estimator(train=rows.fail, predict=rows.predict, columns=["x"], workers=1).fit(frame)
    assert capfd.readouterr().err.rstrip().endswith("ValueError: training failed")


def test_second_fit_does_not_resume_the_finished_first(session: Any, tmp_path: Path) -> None:
    options = {"optimizer": "sgd:lr=0.5", "checkpoint_dir": str(tmp_path), "checkpoint_every": "10clocks"}
    estimator = ps.spark.Estimator(train=rows.fit_mean, workers=1, options=options)
    for mean in (1, 5):
        model = estimator.fit(session.range(100).selectExpr(f"{mean}D as y"))
        assert model.values["mean"][0] == pytest.approx(mean * (1 - 0.5**20), abs=1e-9)  # 20 steps from zero


def test_fit_cancels_its_spark_job_after_the_start_timeout(session, monkeypatch, capfd) -> None:
    monkeypatch.setattr("ps.launch.engines.spark.START_TIMEOUT_S", 5.0)
    slow = session.range(1).selectExpr("reflect('java.lang.Thread', 'sleep', 3600000L) as text")
    with pytest.raises(PeerError, match="exit code 2"):
        ps.spark.Estimator(train=rows.fail, workers=1).fit(slow.selectExpr("length(text) as y"))
    assert "Only 0 of 1 tasks connected to this machine: Timed out after 5 s" in capfd.readouterr().err
    tracker = session.sparkContext.statusTracker()
    wait_until("Spark has no job", lambda: not tracker.getActiveJobsIds(), 60.0)


def test_model_saved_by_release_loads_and_predicts(session: Any) -> None:
    """The stored model refers to `tests.spark.rows:predict` by name."""
    from pyspark.ml import PipelineModel

    model = PipelineModel.load(str(Path(__file__).parents[1] / "released" / "5cbee20" / "spark_model"))
    frame = session.createDataFrame([(1.0, 0.0), (0.0, 1.0), (2.0, 0.5)], ["x0", "x1"])
    np.testing.assert_allclose([row.prediction for row in model.transform(frame).collect()], [2, -3, 2.5], atol=1e-8)
