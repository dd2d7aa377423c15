"""What makes hosts one LUC: their certificates, joining and leaving, and etcd."""
