"""How a supervised problem computes its gradients."""
