# A Valkey cluster of 3 shards, for Kubernetes 1.31 or newer with 2 machines or more:
#   valkey-bootstrap export --format kubernetes --nodes 6 --replicas 1 --image valkey-bootstrap-test:debian --tool-image valkey-bootstrap-test:cluster > valkey.yaml
#   kubectl create secret generic valkey --from-literal=password="$(openssl rand -hex 24)"
#   kubectl apply -f valkey.yaml
#   kubectl wait --for=condition=complete job/valkey-form --timeout=5m
#   kubectl logs job/valkey-form
# The machines need the image valkey-bootstrap-test:cluster. `--tool-image` names a copy in your registry.
#
# Programs connect to valkey.NAMESPACE.svc:6379 with a cluster client, with the password in the secret valkey.
#
# Delete it. The first line alone keeps the data for the next `apply`. The others delete the disks:
#   kubectl delete -f valkey.yaml
#   kubectl delete statefulset,service,configmap,pvc -l valkey-bootstrap.cluster=valkey
#   kubectl delete secret valkey
#
# See every node, or with `doctor` what is wrong:
#   kubectl exec deploy/valkey-tools -- valkey-bootstrap status
#
# Another image or setting: print this file with it, and roll out one copy of the data after the other:
#   kubectl apply -f valkey.yaml -l copy!=b &&
#   kubectl rollout status statefulset/valkey-a --timeout=10m &&
#   kubectl apply -f valkey.yaml &&
#   kubectl rollout status statefulset/valkey-b --timeout=10m
#
# More nodes: print this file with more --nodes. A new Job lets them join, and the last line moves slots to them:
#   kubectl delete job valkey-form &&
#   kubectl apply -f valkey.yaml &&
#   kubectl wait --for=condition=complete job/valkey-form --timeout=5m &&
#   kubectl exec deploy/valkey-tools -- valkey-bootstrap rebalance
#
# Fewer nodes: take their slots away before you print a smaller file. The commands stand at `replicas:` below.

apiVersion: v1
kind: Service
metadata:
  name: valkey
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector: {valkey-bootstrap.cluster: valkey, component: node}
  ports: [{name: valkey, port: 6379}]
---
# Each node announces a Service of its own. Unlike a pod, that keeps its address at a restart.
apiVersion: v1
kind: Service
metadata:
  name: valkey-a-0
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector: {statefulset.kubernetes.io/pod-name: valkey-a-0}
  publishNotReadyAddresses: true
  ports: [{name: valkey, port: 6379}, {name: bus, port: 16379}]
---
apiVersion: v1
kind: Service
metadata:
  name: valkey-b-0
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector: {statefulset.kubernetes.io/pod-name: valkey-b-0}
  publishNotReadyAddresses: true
  ports: [{name: valkey, port: 6379}, {name: bus, port: 16379}]
---
apiVersion: v1
kind: Service
metadata:
  name: valkey-a-1
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector: {statefulset.kubernetes.io/pod-name: valkey-a-1}
  publishNotReadyAddresses: true
  ports: [{name: valkey, port: 6379}, {name: bus, port: 16379}]
---
apiVersion: v1
kind: Service
metadata:
  name: valkey-b-1
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector: {statefulset.kubernetes.io/pod-name: valkey-b-1}
  publishNotReadyAddresses: true
  ports: [{name: valkey, port: 6379}, {name: bus, port: 16379}]
---
apiVersion: v1
kind: Service
metadata:
  name: valkey-a-2
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector: {statefulset.kubernetes.io/pod-name: valkey-a-2}
  publishNotReadyAddresses: true
  ports: [{name: valkey, port: 6379}, {name: bus, port: 16379}]
---
apiVersion: v1
kind: Service
metadata:
  name: valkey-b-2
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector: {statefulset.kubernetes.io/pod-name: valkey-b-2}
  publishNotReadyAddresses: true
  ports: [{name: valkey, port: 6379}, {name: bus, port: 16379}]
---
# These two tell a primary whether the cluster is being deleted: the pods that are ready and stay, and all pods of nodes.
apiVersion: v1
kind: Service
metadata:
  name: valkey-staying
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  clusterIP: None
  selector: {valkey-bootstrap.cluster: valkey}
---
apiVersion: v1
kind: Service
metadata:
  name: valkey-nodes
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  clusterIP: None
  selector: {valkey-bootstrap.cluster: valkey, component: node}
  publishNotReadyAddresses: true
---
# A drain takes one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: valkey
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {valkey-bootstrap.cluster: valkey, component: node}
---
# The name ends in a checksum of the content. So a changed setting changes the pod templates, and pods that are not
# rolled out yet keep the old one.
apiVersion: v1
kind: ConfigMap
metadata:
  name: valkey-225c9624cc
  labels: {valkey-bootstrap.cluster: valkey}
immutable: true
data:
  valkey.conf: |
    dir /data
    cluster-enabled yes
    cluster-node-timeout 5000
    appendonly yes
    cluster-allow-replica-migration no
    repl-diskless-sync-delay 0
    shutdown-on-sigterm force
  node.sh: |
    name=$HOSTNAME.$NAMESPACE.svc
    address() { getent hosts "$name" | cut -d ' ' -f 1; }
    cli() { timeout "${patience:-10}" valkey-cli "$@"; }

    # The entry points of official images load these modules, but a pod's `command` takes their place.
    modules() {
      ls /usr/local/bin/*docker-entrypoint.sh >/dev/null 2>&1 || return
      for file in /usr/lib/valkey/*.so /usr/local/lib/redis/modules/*.so; do
        [ ! -x "$file" ] || grep -qF "loadmodule $file" /etc/valkey/valkey.conf || echo --loadmodule "$file"
      done
    }

    start() {
      trap exit TERM
      # If the Service was just made anew, the name server may still have its old address. This variable does not.
      ip=$(printenv "$(echo "$HOSTNAME" | tr a-z- A-Z_)_SERVICE_HOST")
      until [ -n "$ip" ] || { ip=$(address) && [ -n "$ip" ]; }; do echo "waiting for the Service $name"; sleep 1; done
      # A primary that came back without its data would empty its replicas. So give one of them time to take over.
      for _ in $(seq 30); do
        [ ! -e /data/appendonlydir ] || break
        cli -h valkey."$NAMESPACE".svc cluster nodes 2>/dev/null | grep -q " $ip:.*master.*connected [0-9]" || break
        sleep 1
      done
      exec valkey-server /etc/valkey/valkey.conf $(modules) \
        --requirepass "${REDISCLI_AUTH:?the password is empty}" --masterauth "$REDISCLI_AUTH" \
        --cluster-announce-ip "$ip" --replica-announce-ip "$ip" --cluster-announce-hostname "$name"
    }

    ready() {
      cli cluster info | grep -q cluster_state:ok && cli info replication | grep -q -e role:master -e link_status:up
    }

    replicas() { cli info replication | sed -n 's/.*:ip=\(.*\),port=.*,state=online.*/\1/p'; }

    # A replica can take over unless it leaves, too. In its first 10 seconds, nodes may still dial its former pod.
    fit() {
      cli -h "$1" config get replica-priority | grep -q '^[1-9]' &&
        cli -h "$1" info server | grep -q 'uptime_in_seconds:[0-9][0-9]'
    }

    # Whether a name or an address leads nowhere. A failed lookup does not prove that, unless one of the second word works.
    gone() {
      for _ in 1 2 3; do
        getent hosts "$1" >/dev/null && return 1
        getent hosts "${2:-kubernetes.default.svc}" >/dev/null || return 1
      done
    }

    # Whether the Service of this node was deleted, or made anew with another address.
    service_deleted() {
      announced=$(cli config get cluster-announce-ip | tail -n 1)
      [ -n "$announced" ] || return
      # The name server may remember the name for a while, but no other program asks it for the address.
      gone "$announced" "$KUBERNETES_SERVICE_HOST" && return
      present=$(address)
      if [ -n "$present" ]; then [ "$present" != "$announced" ]; else gone "$name"; fi
    }

    # Whether each pod of a node has a server that is leaving. A new pod whose image is missing has none.
    all_leave() {
      pods=$(getent ahosts valkey-nodes."$NAMESPACE".svc | cut -d ' ' -f 1 | sort -u)
      [ -n "$pods" ] || return
      for pod in $pods; do
        patience=2 cli -h "$pod" config get replica-priority 2>/dev/null | grep -q '^0' || return
      done
    }

    # Whether all pods are ending, also that of the tools. In the first rounds, those of replicas may still be listed.
    namespace_deleted() {
      gone valkey-staying."$NAMESPACE".svc && { [ "$round" -le 5 ] || all_leave; }
    }

    # A primary leaves only after a replica has taken over, or when the cluster is deleted.
    leave() {
      # Tell the primary not to choose this node any more. If it has just done so, the hand-over ends meanwhile.
      cli config set replica-priority 0
      sleep 2
      round=0
      seconds_without_new_pod=0
      while cli cluster nodes | grep -q 'myself,master.* connected [0-9]'; do
        round=$((round + 1))
        began=$(date +%s)
        for ip in $(replicas); do
          fit "$ip" && cli -h "$ip" cluster failover && break
        done
        sleep 1
        service_deleted && break
        # A usual hand-over does not ask, since the name server may repeat its answer for half a minute.
        [ -z "$(replicas)" ] && namespace_deleted && break
        # No new pod comes if the StatefulSets are deleted. The last 30 seconds always count: a primary that has begun
        # to wait earlier ends meanwhile, and its pod would look like a new one.
        if [ "$seconds_without_new_pod" -ge 60 ] || all_leave; then
          seconds_without_new_pod=$((seconds_without_new_pod + $(date +%s) - began))
        fi
        [ "$seconds_without_new_pod" -lt 90 ] || break
      done
    }

    "$1"
---
# Copy a of the data. Pods with the same number are one shard, and any of them may be its primary.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: valkey-a
  labels: {valkey-bootstrap.cluster: valkey, copy: a}
spec:
  # Do not change this with `kubectl scale`: that moves no slots, so keys would be gone. For one shard less:
  #   kubectl exec deploy/valkey-tools -- valkey-bootstrap remove-node valkey-a-2 valkey-b-2 &&
  #   valkey-bootstrap export --format kubernetes --nodes 4 --replicas 1 --image valkey-bootstrap-test:debian --tool-image valkey-bootstrap-test:cluster > valkey.yaml &&
  #   kubectl apply -f valkey.yaml &&
  #   kubectl delete service/valkey-a-2 pvc/data-valkey-a-2 service/valkey-b-2 pvc/data-valkey-b-2
  replicas: 3
  serviceName: valkey
  podManagementPolicy: Parallel
  selector:
    matchLabels: {valkey-bootstrap.cluster: valkey, component: node, copy: a}
  template:
    metadata:
      labels: {valkey-bootstrap.cluster: valkey, component: node, copy: a}
    spec:
      # The nodes of a shard never share a machine, and if possible no zone.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {valkey-bootstrap.cluster: valkey, component: node}}
              matchLabelKeys: [apps.kubernetes.io/pod-index]
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector: {matchLabels: {valkey-bootstrap.cluster: valkey, component: node}}
                matchLabelKeys: [apps.kubernetes.io/pod-index]
      # Most primaries must outlive a machine, since they elect replicas. A strict rule would block a drain for ever.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {valkey-bootstrap.cluster: valkey, component: node, copy: a}}
      # The last copy of a shard goes on serving for up to a day, unless the cluster is deleted, or the pod with `--now`.
      # To end one that waits already: kubectl exec POD -- valkey-cli shutdown
      terminationGracePeriodSeconds: 86400
      # So the pod's first process collects what probes leave behind. A server as the first process would not.
      shareProcessNamespace: true
      automountServiceAccountToken: false
      enableServiceLinks: true
      securityContext:
        {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: valkey
          image: valkey-bootstrap-test:debian
          command: [sh, /etc/valkey/node.sh, start]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: REDISCLI_AUTH
              valueFrom: {secretKeyRef: {name: valkey, key: password}}
          ports: [{name: valkey, containerPort: 6379}, {name: bus, containerPort: 16379}]
          readinessProbe:
            exec: {command: [sh, /etc/valkey/node.sh, ready]}
            periodSeconds: 3
            timeoutSeconds: 3
          lifecycle:
            preStop:
              exec: {command: [sh, /etc/valkey/node.sh, leave]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/valkey}
      volumes:
        - {name: config, configMap: {name: valkey-225c9624cc}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
---
# Copy b of the data. Pods with the same number are one shard, and any of them may be its primary.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: valkey-b
  labels: {valkey-bootstrap.cluster: valkey, copy: b}
spec:
  # Do not change this with `kubectl scale`: that moves no slots, so keys would be gone. For one shard less:
  #   kubectl exec deploy/valkey-tools -- valkey-bootstrap remove-node valkey-a-2 valkey-b-2 &&
  #   valkey-bootstrap export --format kubernetes --nodes 4 --replicas 1 --image valkey-bootstrap-test:debian --tool-image valkey-bootstrap-test:cluster > valkey.yaml &&
  #   kubectl apply -f valkey.yaml &&
  #   kubectl delete service/valkey-a-2 pvc/data-valkey-a-2 service/valkey-b-2 pvc/data-valkey-b-2
  replicas: 3
  serviceName: valkey
  podManagementPolicy: Parallel
  selector:
    matchLabels: {valkey-bootstrap.cluster: valkey, component: node, copy: b}
  template:
    metadata:
      labels: {valkey-bootstrap.cluster: valkey, component: node, copy: b}
    spec:
      # The nodes of a shard never share a machine, and if possible no zone.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {valkey-bootstrap.cluster: valkey, component: node}}
              matchLabelKeys: [apps.kubernetes.io/pod-index]
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector: {matchLabels: {valkey-bootstrap.cluster: valkey, component: node}}
                matchLabelKeys: [apps.kubernetes.io/pod-index]
      # Most primaries must outlive a machine, since they elect replicas. A strict rule would block a drain for ever.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {valkey-bootstrap.cluster: valkey, component: node, copy: b}}
      # The last copy of a shard goes on serving for up to a day, unless the cluster is deleted, or the pod with `--now`.
      # To end one that waits already: kubectl exec POD -- valkey-cli shutdown
      terminationGracePeriodSeconds: 86400
      # So the pod's first process collects what probes leave behind. A server as the first process would not.
      shareProcessNamespace: true
      automountServiceAccountToken: false
      enableServiceLinks: true
      securityContext:
        {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: valkey
          image: valkey-bootstrap-test:debian
          command: [sh, /etc/valkey/node.sh, start]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: REDISCLI_AUTH
              valueFrom: {secretKeyRef: {name: valkey, key: password}}
          ports: [{name: valkey, containerPort: 6379}, {name: bus, containerPort: 16379}]
          readinessProbe:
            exec: {command: [sh, /etc/valkey/node.sh, ready]}
            periodSeconds: 3
            timeoutSeconds: 3
          lifecycle:
            preStop:
              exec: {command: [sh, /etc/valkey/node.sh, leave]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/valkey}
      volumes:
        - {name: config, configMap: {name: valkey-225c9624cc}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
---
# The shards stand here, because a Job cannot be changed.
apiVersion: v1
kind: ConfigMap
metadata:
  name: valkey-form
  labels: {valkey-bootstrap.cluster: valkey}
data:
  form.sh: |
    exec valkey-bootstrap form --wait --timeout 240 \
      --shard valkey-a-0.$NAMESPACE.svc:6379,valkey-b-0.$NAMESPACE.svc:6379 \
      --shard valkey-a-1.$NAMESPACE.svc:6379,valkey-b-1.$NAMESPACE.svc:6379 \
      --shard valkey-a-2.$NAMESPACE.svc:6379,valkey-b-2.$NAMESPACE.svc:6379
---
# Forms the cluster, and proves it. Delete and apply it to run it again: after the loss of a disk, or with another image.
apiVersion: batch/v1
kind: Job
metadata:
  name: valkey-form
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  backoffLimit: 100
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: form
          image: valkey-bootstrap-test:cluster
          command: [sh, /etc/valkey/form.sh]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: VALKEY_BOOTSTRAP_PASSWORD
              valueFrom: {secretKeyRef: {name: valkey, key: password}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/valkey}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: config, configMap: {name: valkey-form}}
---
# Waits for `kubectl exec`. Keep it: without it, nodes that all end at once take that for the end of their namespace.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: valkey-tools
  labels: {valkey-bootstrap.cluster: valkey}
spec:
  selector:
    matchLabels: {valkey-bootstrap.cluster: valkey, component: tools}
  template:
    metadata:
      labels: {valkey-bootstrap.cluster: valkey, component: tools}
    spec:
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: tools
          image: valkey-bootstrap-test:cluster
          command: [sleep, infinity]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: VALKEY_BOOTSTRAP_PASSWORD
              valueFrom: {secretKeyRef: {name: valkey, key: password}}
            - name: VALKEY_BOOTSTRAP_NAME
              value: valkey-a-0.$(NAMESPACE).svc:6379,valkey-b-0.$(NAMESPACE).svc:6379
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - {name: data, emptyDir: {}}
