"""The driver's JVM and Spark session."""
