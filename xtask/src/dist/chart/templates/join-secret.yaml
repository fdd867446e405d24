# Holds the join token that nodes use to join the overlay cluster. The leader fills it in.
apiVersion: v1
kind: Secret
metadata: { name: overlay, namespace: {{ quote .Release.Namespace }} }
---
# The agent that acquires this Lease creates the overlay cluster.
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: { name: overlay, namespace: {{ quote .Release.Namespace }} }
