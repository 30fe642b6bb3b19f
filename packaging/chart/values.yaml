# The image that packaging/Containerfile builds, with its tag.
#
# To build one for both x86 and Arm:
#   packaging/dist --arch x86_64 && packaging/dist --arch aarch64
#   podman build --file packaging/Containerfile --platform linux/amd64,linux/arm64 --manifest "$IMAGE" target/dist
#   podman manifest push "$IMAGE"
#
# To install a script's declared dependencies, workers need uv and the wheel of allhands. Run python/wheel, and build this image in
# target/python/dist, with your own version of Python. Then build the image of allhands with `--build-arg BASE=NAME`.
#   FROM python:3.13-slim
#   COPY *.whl /srv/wheels/
#   RUN pip install uv && mkdir /etc/uv && echo 'find-links = ["/srv/wheels"]' >/etc/uv/uv.toml
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Of all pods. On OpenShift, set the three ids to null.
securityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  # A pool that mounts a writable claim and no ephemeral volume does without this default, which would change the group of its files.
  fsGroup: 65534
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

coordinators:
  # 1, 3 or 5, as given to `allhands kubernetes init`. It cannot change later.
  count: 3
  # Each coordinator's volume. Cached results take up to half of it. Neither value can change later.
  storage: 20Gi
  storageClass: null
  resources:
    requests: {cpu: 250m, memory: 512Mi}
  # More flags of `allhands coordinator`.
  flags: []
  # These five apply to the gateways and the autoscalers too.
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""

# The two pods through which programs outside reach the cluster.
gateways:
  resources:
    requests: {cpu: 50m, memory: 64Mi}

# The pod of each pool that runs `allhands scale`.
scalers:
  resources:
    requests: {cpu: 50m, memory: 64Mi}

# Pools of workers, by name. Each takes the settings of `workers`, and inherits those that it leaves out. A pool with `resources` inherits no part of them.
pools:
  default: {min: 2}

workers:
  # So many workers always run. The pool `default` has a `min` of its own, above.
  min: 0
  # If this is above `min`, further workers start while tasks wait.
  max: 0
  # Such a worker leaves after this long without a task.
  idleTimeout: 5min
  # It is replaced if it has not joined after this long.
  startTimeout: 10min
  # A worker offers the limit of each resource, or else its request: a slot for each whole core (at least one), the memory, and any */gpu.
  # Arrays and the Python environments that programs send take up to half of ephemeral-storage. Installed dependencies take more.
  # What you leave out is requested as {cpu: 250m, memory: 2Gi, ephemeral-storage: 10Gi}, which is small enough for a laptop.
  # Prefer a request of memory to a limit. With control groups of version 2, a task that reaches a limit gets the whole container
  # OOMKilled. It runs again, and so can end up to four workers in turn. If you need a limit, declare the memory of your tasks, or set
  # `singleProcessOOMKill: true` for the kubelet (Kubernetes 1.32). /dev/shm holds up to half of the memory, and counts towards it.
  resources: {}
  # amd64 or arm64. Set it if your nodes differ.
  arch: ""
  # Instead of the image above, as for CUDA's libraries.
  image: ""
  # How long running tasks may take once their pod is deleted.
  terminationGracePeriodSeconds: 600
  # More flags of `allhands worker`. $(NAME) stands for the worker's name.
  flags: []
  # Variables of the worker's container, as Kubernetes takes them: [{name: HF_HOME, value: /data}] and [{secretRef: {name: keys}}].
  env: []
  envFrom: []
  # Whether tasks get the container's variables: these, the image's, and those that the cloud adds. They never get its ALLHANDS_*.
  # Their HOME is /tmp, which lasts as long as the pod.
  inheritEnv: true
  # Each key replaces that of the securityContext above.
  securityContext: {}
  # Resources that tasks can ask for besides GPUs, as in {licence: 2}.
  offers: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  runtimeClassName: ""
  serviceAccountName: ""
  volumes: []
  volumeMounts: []
