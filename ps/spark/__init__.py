"""Apache Spark integration: `ps.spark.Estimator` is an ML Pipeline stage that trains on a DataFrame's executors."""

from ps.spark.estimator import Estimator, Model

__all__ = ["Estimator", "Model"]
