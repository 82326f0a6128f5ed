# A run as a TrainJob of Kubeflow Trainer: each node is a worker, and the first one also hosts the run.
# Kubeflow restarts all nodes together. For workers that are restarted alone, take run.yaml.
#
#   kubectl create secret generic offbeat-token --from-literal=token=$(openssl rand -hex 32)
#   kubectl apply -f trainjob.yaml
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: { name: offbeat }
spec:
  runtimeRef: { name: torch-distributed }
  trainer:
    image: offbeat:latest # must contain your script, which saves the model where it outlasts the pod
    command: [tini, --, python, train.py]
    numNodes: 3
    numProcPerNode: 1
    env:
      - { name: OFFBEAT_TOKEN, valueFrom: { secretKeyRef: { name: offbeat-token, key: token } } }
    resourcesPerNode: { limits: { nvidia.com/gpu: "1" } }
