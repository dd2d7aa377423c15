"""Health of the cluster: doctor, alerts, metrics, and the data of the web UI."""
