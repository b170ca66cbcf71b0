"""Follows the guide from a topic through a Delta table to a topic, with the Spark and Delta that it installs."""

import re

import pytest

from tests.support.pages import page
from tests.support.practice import practice_cluster
from tests.tables.outside.downloads import jars, python_package

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]


def test_the_sums_of_a_table_reach_a_topic_across_a_restart(tmp_path):
    text = page("pipelines/table-aggregation.md")
    spark = python_package("pyspark", re.search(r"pyspark==([\d.]+)", text)[1])
    setting = re.search(r'"spark.jars.packages": "(.*)"', text)
    delta = jars("delta-4.2", setting[1])  # Maven, unlike Spark's Ivy, follows the machine's settings
    with practice_cluster(tmp_path) as shell:
        shell.run(f"unset ${{!SPARK_@}} ${{!PYSPARK_@}}; export SPARK_LOCAL_IP=127.0.0.1 PYTHONPATH={spark}")
        shell.run(f"export SPARK_HOME={spark}/pyspark")
        shell.follow(text.replace(setting[0], f'"spark.driver.extraClassPath": "{spark}/pyspark/jars/*:{delta}/*"'))
        assert shell.run("bookkeeper topic consume revenue").count('"shop"') == 2
