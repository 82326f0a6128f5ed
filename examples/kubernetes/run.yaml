# A run on Kubernetes. If the server dies, it is restarted, and continues from its newest snapshot, which is on a volume.
# Each worker is an index of one Job. If it dies, it alone is restarted, on any node. A preemption is not a failure.
#
#   kubectl create secret generic offbeat-token --from-literal=token=$(openssl rand -hex 32)
#   kubectl apply -f run.yaml
#   kubectl patch job offbeat-worker -p '{"spec": {"completions": 8, "parallelism": 8}}'  # more workers, or fewer
#   kubectl logs -f offbeat-server-0                                                      # until "the run is over"
#   kubectl cp offbeat-server-0:/run/offbeat/model.pt model.pt
#   kubectl delete -f run.yaml; kubectl delete pvc run-offbeat-server-0                   # before the next run
apiVersion: v1
kind: Service
metadata: { name: offbeat-server, labels: { app: offbeat } }
spec:
  clusterIP: None # so that the name leads directly to the pod
  publishNotReadyAddresses: true
  selector: { app: offbeat, role: server }
  ports: [{ name: workers, port: 5000 }]
---
apiVersion: apps/v1
kind: StatefulSet # so that two servers never write to the volume at once
metadata: { name: offbeat-server, labels: { app: offbeat } }
spec:
  serviceName: offbeat-server
  replicas: 1
  selector: { matchLabels: { app: offbeat, role: server } }
  template:
    metadata: { labels: { app: offbeat, role: server } }
    spec:
      terminationGracePeriodSeconds: 120 # for workers to leave, and for the last snapshot
      securityContext: { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000 }
      containers:
        - name: server
          image: offbeat:0.13.0
          args: [offbeat, server, --host, 0.0.0.0, --port, "5000", --workers, "4", --reopen, --keep-serving, --out, /run/offbeat]
          env:
            - { name: OFFBEAT_TOKEN, valueFrom: { secretKeyRef: { name: offbeat-token, key: token } } }
          ports: [{ containerPort: 5000 }]
          resources: { requests: { cpu: "2", memory: 4Gi }, limits: { memory: 8Gi } }
          volumeMounts: [{ name: run, mountPath: /run/offbeat }]
  volumeClaimTemplates:
    - metadata: { name: run, labels: { app: offbeat } }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 20Gi } } }
---
apiVersion: batch/v1
kind: Job
metadata: { name: offbeat-worker, labels: { app: offbeat } }
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimitPerIndex: 10
  podFailurePolicy:
    rules: [{ action: Ignore, onPodConditions: [{ type: DisruptionTarget, status: "True" }] }]
  template:
    metadata: { labels: { app: offbeat, role: worker } }
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, runAsUser: 1000 }
      containers:
        - name: worker
          image: offbeat:0.13.0 # must contain your script, unless it is on a volume
          args: [python, train.py]
          env:
            - { name: OFFBEAT_SERVER, value: "offbeat-server:5000" }
            - { name: OFFBEAT_TOKEN, valueFrom: { secretKeyRef: { name: offbeat-token, key: token } } }
            - name: OFFBEAT_WORKER
              valueFrom: { fieldRef: { fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']" } }
            - { name: OFFBEAT_PATIENCE, value: "600" } # seconds; the server may have to wait for a node
          resources: { requests: { cpu: "4", memory: 8Gi }, limits: { memory: 16Gi, nvidia.com/gpu: "1" } }
          volumeMounts: [{ name: shm, mountPath: /dev/shm }] # data loaders with several processes need it
      volumes: [{ name: shm, emptyDir: { medium: Memory, sizeLimit: 2Gi } }]
