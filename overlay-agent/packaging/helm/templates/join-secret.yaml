# Holds the join token that nodes use to join the overlay cluster. The leader fills it in, and restores it
# after a deployment tool has replaced or deleted it. The agents create the Lease `overlay` themselves.
apiVersion: v1
kind: Secret
metadata:
  name: overlay
  namespace: {{ quote .Release.Namespace }}
  labels: { overlay/owner: overlay-agent }
