# One run as a RayJob of KubeRay (docs/how-to/cluster.md). It has not been run on Kubernetes.
# Replace the image by your own with p2pftl, and create the volume claim, which all pods share.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: p2pftl
spec:
  entrypoint: p2pftl run /shared/scenario.yaml --out /shared/runs/job --resume
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: "2.60.0" # the version in your image
    authOptions:
      mode: token # otherwise any pod that reaches the cluster could run code on it
    enableInTreeAutoscaling: true
    headGroupSpec:
      rayStartParams:
        num-cpus: "0" # keeps the twins off the head
      template:
        spec:
          volumes: &volumes
            - name: shared
              persistentVolumeClaim:
                claimName: p2pftl-shared # with the access mode ReadWriteMany
          containers:
            - name: head
              image: &image registry.example.org/p2pftl
              # KubeRay runs this before `ray start`. Without the file, Ray's head would ask three
              # addresses of cloud providers.
              command: ["echo '{}' > ~/ray_bootstrap_config.yaml"]
              env: &env
                - { name: P2PFTL_CACHE, value: /shared/cache }
                - { name: HF_HOME, value: /shared/huggingface }
                - { name: RAY_USAGE_STATS_ENABLED, value: "0" }
                - { name: RAY_USAGE_STATS_REPORT_URL, value: "" } # or Ray reports that they are off
              volumeMounts: &mounts
                - { name: shared, mountPath: /shared }
              resources:
                limits: { cpu: "2", memory: 8Gi }
    workerGroupSpecs:
      - groupName: twins
        replicas: 0 # the run asks the autoscaler for a core for each actor
        minReplicas: 0
        maxReplicas: 2
        rayStartParams: {}
        template:
          spec:
            volumes: *volumes
            containers:
              - name: worker
                image: *image
                env: *env
                volumeMounts: *mounts
                resources:
                  limits: { cpu: "8", memory: 32Gi, nvidia.com/gpu: "1" }
