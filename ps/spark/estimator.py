"""A `pyspark.ml.Estimator` that trains through the parameter server, and the model that it produces."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from pyspark import keyword_only
from pyspark.ml import Estimator as BaseEstimator
from pyspark.ml import Model as BaseModel
from pyspark.ml.functions import vector_to_array
from pyspark.ml.linalg import VectorUDT
from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.ml.util import (
    DefaultParamsReadable,
    DefaultParamsReader,
    DefaultParamsWritable,
    DefaultParamsWriter,
    MLReadable,
    MLReader,
    MLWritable,
    MLWriter,
)
from pyspark.sql import Column, DataFrame
from pyspark.sql.functions import pandas_udf
from pyspark.sql.types import DoubleType, StructField
from safetensors.numpy import load, save

from ps.controller.resume import afresh_if_finished
from ps.errors import PeerError
from ps.launch.engines.base import BackendRequest
from ps.launch.engines.spark import Spark
from ps.launch.options import RunOptions
from ps.launch.run import run_cluster
from ps.spark.columns import check_columns, columns_to_arrays, function_name, import_function
from ps.types import Array

NON_NUMERIC_TYPES = frozenset({"string", "date", "timestamp", "timestamp_ntz", "struct", "map", "binary"})
TO_STRING, TO_STRINGS = TypeConverters.toString, TypeConverters.toListString


class _SharedParams(Params):
    """The Spark ML params shared by the estimator and the model."""

    predict = Param(Params._dummy(), "predict", "package.module:function(values, data) -> predictions", TO_STRING)
    columns = Param(Params._dummy(), "columns", "input columns passed to `predict`", TO_STRINGS)
    prediction = Param(Params._dummy(), "prediction", "name of the output column", TO_STRING)


class Estimator(_SharedParams, BaseEstimator[Any], DefaultParamsReadable[Any], DefaultParamsWritable):
    """A Spark ML estimator that shards a DataFrame across workers and trains in one Spark barrier stage.

    `train` and `predict` must be importable on the executors. Pass the functions themselves or their names, as
    "package.module:function".

    Args:
        train: `function(client, data)`, called on every worker. `data` maps each numeric column to an array with the
            worker's rows. A vector column becomes a matrix.
        predict: `function(values, data)`, which returns one prediction per row from the trained parameters.
        columns: The columns passed to `predict`.
        prediction: The name of the output column.
        workers: The number of workers, each one Spark task.
        options: Run options, with the same keys as a `psctl run` configuration file.

    Raises:
        ConfigError: A function, column or option is invalid.
        PeerError: The run failed during `fit`. The details are on stderr.
    """

    train = Param(Params._dummy(), "train", "package.module:function(client, data)", TO_STRING)
    workers = Param(Params._dummy(), "workers", "number of workers (barrier tasks)", TypeConverters.toInt)
    options = Param(Params._dummy(), "options", "run options as JSON", TO_STRING)

    @keyword_only
    def __init__(
        self,
        *,
        train: str | Callable[..., Any] = "",
        predict: str | Callable[..., Any] = "",
        columns: Sequence[str] = (),
        prediction: str = "prediction",
        workers: int = 2,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__()
        settings = {"columns": list(columns), "prediction": prediction, "workers": workers}
        functions = {"train": function_name("train", train), "predict": function_name("predict", predict)}
        self._set(**functions, **settings, options=json.dumps(dict(options or {})))

    def _fit(self, dataset: DataFrame) -> Model:
        check_columns(dataset.columns, columns := self.getOrDefault(self.columns))
        fields = [field for field in dataset.schema.fields if field.dataType.typeName() not in NON_NUMERIC_TYPES]
        numeric_frame = dataset.select(
            *(_unwrap_vector(field, dataset[field.name]).alias(field.name) for field in fields)
        )
        workers = self.getOrDefault(self.workers)
        with TemporaryDirectory(prefix="ps-") as folder:
            saved = Path(folder, "values")
            options = RunOptions(
                "ps.spark.worker",
                (self.getOrDefault(self.train),),
                {**afresh_if_finished(json.loads(self.getOrDefault(self.options))), "workers": workers},
                save=str(saved),
                log_dir=str(Path(folder, "logs")),
                module=True,
                on="spark",
                engine=partial(_make_engine, numeric_frame),
            )
            if code := run_cluster(options):
                raise PeerError(f"fit: Training failed with exit code {code}. See stderr for details.")
            model = Model(load(saved.read_bytes()))
        model._set(predict=self.getOrDefault(self.predict), columns=columns)
        model._set(prediction=self.getOrDefault(self.prediction))
        model._resetUid(f"{self.uid}_model")
        return model


def _make_engine(frame: DataFrame, request: BackendRequest) -> Spark:
    return Spark(request, frame)


def _unwrap_vector(field: StructField, column: Column) -> Column:
    """Convert a `pyspark.ml` vector column to an array column. Return other columns unchanged."""
    return vector_to_array(column) if isinstance(field.dataType, VectorUDT) else column


class Model(_SharedParams, BaseModel, MLReadable[Any], MLWritable):
    """A trained Spark ML model that appends a prediction column. `values` holds the parameters by name.

    Saved pipelines refer to this class by its import path, so it must not be moved or renamed.
    """

    def __init__(self, values: Mapping[str, Array] | None = None) -> None:
        super().__init__()
        self.values = dict(values or {})

    def _transform(self, dataset: DataFrame) -> DataFrame:
        check_columns(dataset.columns, columns := self.getOrDefault(self.columns))
        name, predict = self.getOrDefault(self.prediction), self.getOrDefault(self.predict)
        values = dataset.sparkSession.sparkContext.broadcast(save(self.values))

        def predict_batches(batches: Iterator[tuple[pd.Series, ...]]) -> Iterator[pd.Series]:
            function, trained = import_function("predict", predict), load(values.value)
            for batch in batches:
                series = (batch,) if isinstance(batch, pd.Series) else batch  # a single column is not in a tuple
                data = columns_to_arrays(pa.table(dict(zip(columns, map(pa.array, series), strict=True))))
                yield pd.Series(np.asarray(function(trained, data), np.float64))

        inputs = [_unwrap_vector(dataset.schema[column], dataset[column]) for column in columns]
        return dataset.withColumn(name, pandas_udf(predict_batches, DoubleType())(*inputs))

    def write(self) -> MLWriter:
        """Return a writer that saves the model to a directory on any file system that Spark supports."""
        return _Writer(self)

    @classmethod
    def read(cls) -> MLReader[Any]:
        return _Reader()


class _Writer(MLWriter):
    def __init__(self, model: Model) -> None:
        super().__init__()
        self._model = model

    def saveImpl(self, path: str) -> None:
        DefaultParamsWriter.saveMetadata(self._model, path, self.sparkSession)
        frame = self.sparkSession.createDataFrame([(bytearray(save(self._model.values)),)], "safetensors binary")
        frame.coalesce(1).write.parquet(f"{path}/values")


class _Reader(MLReader[Any]):
    def load(self, path: str) -> Model:
        metadata = DefaultParamsReader.loadMetadata(path, self.sparkSession)
        row = self.sparkSession.read.parquet(f"{path}/values").first()
        assert row is not None
        model = Model(load(bytes(row[0])))
        model._resetUid(metadata["uid"])
        DefaultParamsReader.getAndSetParams(model, metadata)
        return model
