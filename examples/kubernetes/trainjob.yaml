# A run as a TrainJob of Kubeflow Trainer: each node is a worker, and the first one also hosts the run.
# Each container is restarted alone. The first one then resumes the run from the volume claim offbeat-run, which must
# exist with the access mode ReadWriteMany. Choose another OFFBEAT_OUT for each new run.
#
#   kubectl create secret generic offbeat-token --from-literal=token=$(openssl rand -hex 32)
#   kubectl apply -f trainjob.yaml
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: { name: offbeat }
spec:
  runtimeRef: { name: torch-distributed }
  trainer:
    image: offbeat:0.13.0 # must contain your script
    command: [tini, --, python, train.py]
    numNodes: 3
    numProcPerNode: 1
    env:
      - { name: OFFBEAT_TOKEN, valueFrom: { secretKeyRef: { name: offbeat-token, key: token } } }
      - { name: OFFBEAT_OUT, value: /run/offbeat/first }
      - { name: OFFBEAT_RESUME, value: "1" }
    resourcesPerNode: { limits: { nvidia.com/gpu: "1" } }
  runtimePatches:
    - manager: offbeat
      trainingRuntimeSpec:
        template:
          spec:
            replicatedJobs:
              - name: node
                template:
                  spec:
                    template:
                      spec:
                        securityContext: { fsGroup: 1000 }
                        volumes: [{ name: run, persistentVolumeClaim: { claimName: offbeat-run } }]
                        containers: [{ name: node, volumeMounts: [{ name: run, mountPath: /run/offbeat }] }]
