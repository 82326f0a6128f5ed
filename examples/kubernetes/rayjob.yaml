# A run as a RayJob of KubeRay. The cluster grows to 8 pods if there is room, and each new pod's worker joins the run.
# All pods mount the volume claim offbeat-shared, which must exist with the access mode ReadWriteMany.
#
#   docker build --build-arg EXTRAS=ray -t offbeat:0.13.0 .
#   kubectl apply -f rayjob.yaml
apiVersion: ray.io/v1
kind: RayJob
metadata: { name: offbeat }
spec:
  entrypoint: offbeat launch --on ray --workers 8 --gpus 1 --resume --out /shared/run /shared/train.py
  shutdownAfterJobFinishes: true
  backoffLimit: 3 # if the head is lost, a new cluster resumes the run
  rayClusterSpec:
    enableInTreeAutoscaling: true
    headGroupSpec:
      rayStartParams: {}
      template:
        spec:
          securityContext: &user { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000 }
          volumes: &volumes [{ name: shared, persistentVolumeClaim: { claimName: offbeat-shared } }]
          containers:
            - name: head
              image: offbeat:0.13.0
              resources: { limits: { cpu: "2", memory: 8Gi } }
              volumeMounts: &mounts [{ name: shared, mountPath: /shared }]
    workerGroupSpecs:
      - groupName: gpu
        replicas: 2
        minReplicas: 2
        maxReplicas: 8
        rayStartParams: {}
        template:
          spec:
            securityContext: *user
            volumes: *volumes
            containers:
              - name: worker
                image: offbeat:0.13.0
                resources: { limits: { cpu: "4", memory: 16Gi, nvidia.com/gpu: "1" } }
                volumeMounts: *mounts
