"""A Kubernetes control plane on loopback, and a stand-in for the kubelet that runs pods as processes."""
