"""The programs that judge the table job: PostgreSQL, Debezium, Spark's table libraries and Iceberg's REST server."""
