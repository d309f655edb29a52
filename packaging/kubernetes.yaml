# A three-node Forebay cluster for Kubernetes 1.28 or newer. It needs two Secrets: see
# doc/containers.md.
apiVersion: v1
kind: Service
metadata: {name: forebay-nodes}
spec: # a headless Service: gives each node a DNS name that resolves even before the node is ready
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: forebay}
  ports: [{name: cluster, port: 7070}]
---
apiVersion: v1
kind: Service
metadata: {name: forebay-api}
spec:
  selector: {app: forebay}
  ports: [{name: http, port: 80, targetPort: api}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: forebay}
spec: # two of three nodes are a quorum, so rate limits and quotas stay fully enforced
  maxUnavailable: 1
  selector: {matchLabels: {app: forebay}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: forebay}
spec:
  serviceName: forebay-nodes
  replicas: 3
  ordinals: {start: 1} # a pod's ordinal is its node number, which must not be 0
  podManagementPolicy: Parallel # the cluster bootstraps only after all three nodes have started
  minReadySeconds: 30 # lets every DNS cache learn a pod's new address before the next pod stops
  selector: {matchLabels: {app: forebay}}
  template:
    metadata: {labels: {app: forebay}}
    spec:
      automountServiceAccountToken: false # Forebay does not use the Kubernetes API
      terminationGracePeriodSeconds: 40 # must be longer than http.shutdown_timeout
      securityContext: {runAsNonRoot: true, fsGroup: 65532}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: forebay}}}
      containers:
        - name: forebay
          image: localhost/forebay:latest # replace this with the image in your registry
          imagePullPolicy: IfNotPresent
          ports: [{name: api, containerPort: 8080}, {name: ops, containerPort: 9090}, {name: cluster, containerPort: 7070}]
          env:
            - {name: FOREBAY_NODE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - {name: FOREBAY_HTTP_OPS_LISTEN, value: ":9090"}
            - {name: FOREBAY_HTTP_ADMIN_TOKEN_FILE, value: /secrets/admin-token}
            - {name: FOREBAY_DATABASE_URL_FILE, value: /secrets/database-url}
            - {name: FOREBAY_CLUSTER_LISTEN, value: ":7070"}
            - {name: FOREBAY_CLUSTER_PEERS, value: '{1: "forebay-1.forebay-nodes:7070", 2: "forebay-2.forebay-nodes:7070", 3: "forebay-3.forebay-nodes:7070"}'}
            - {name: FOREBAY_CLUSTER_TLS_CA_FILE, value: /certificates/ca.pem}
            - {name: FOREBAY_CLUSTER_TLS_CERT_FILE, value: /certificates/node.pem}
            - {name: FOREBAY_CLUSTER_TLS_KEY_FILE, value: /certificates/node-key.pem}
          readinessProbe: # fails only if the node would reject messages, not if the database is down
            httpGet: {path: /readyz, port: ops}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
          startupProbe: # allows ten minutes, because a node reads its WAL at startup
            httpGet: {path: /healthz, port: ops}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 600
          livenessProbe: # kills a frozen node, because nothing else closes its clients' connections
            httpGet: {path: /healthz, port: ops}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 3
            terminationGracePeriodSeconds: 1
          resources: {requests: {cpu: "1", memory: 2Gi}, limits: {memory: 2Gi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: secrets, mountPath: /secrets, readOnly: true}
            # Each node mounts only its own private key, not the keys of the other nodes.
            - {name: certificates, mountPath: /certificates/ca.pem, subPath: ca.pem, readOnly: true}
            - {name: certificates, mountPath: /certificates/node.pem, subPathExpr: node-$(FOREBAY_NODE).pem, readOnly: true}
            - {name: certificates, mountPath: /certificates/node-key.pem, subPathExpr: node-$(FOREBAY_NODE)-key.pem, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: secrets, secret: {secretName: forebay, defaultMode: 0440}}
        - {name: certificates, secret: {secretName: forebay-certificates, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
