# Restores the backup on its standard input into the volume of a stopped node. Replace NUMBER with
# the node's number: see doc/containers.md. The settings must match those in kubernetes.yaml.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-forebay-NUMBER, labels: {app: forebay}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: forebay-restore}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {runAsNonRoot: true, fsGroup: 65532}
  containers:
    - name: forebay
      image: localhost/forebay:latest # replace this with the image in your registry
      imagePullPolicy: IfNotPresent
      args: [restore, "-", --yes]
      stdin: true
      stdinOnce: true
      env:
        - {name: FOREBAY_NODE, value: "NUMBER"}
        - {name: FOREBAY_DATABASE_URL_FILE, value: /secrets/database-url}
        - {name: FOREBAY_CLUSTER_LISTEN, value: ":7070"}
        - {name: FOREBAY_CLUSTER_PEERS, value: '{1: "forebay-1.forebay-nodes:7070", 2: "forebay-2.forebay-nodes:7070", 3: "forebay-3.forebay-nodes:7070"}'}
        - {name: FOREBAY_CLUSTER_TLS_CA_FILE, value: /certificates/ca.pem}
        - {name: FOREBAY_CLUSTER_TLS_CERT_FILE, value: /certificates/node.pem}
        - {name: FOREBAY_CLUSTER_TLS_KEY_FILE, value: /certificates/node-key.pem}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: tmp, mountPath: /tmp}
        - {name: secrets, mountPath: /secrets, readOnly: true}
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data-forebay-NUMBER}}
    - {name: tmp, emptyDir: {}}
    - {name: secrets, secret: {secretName: forebay, defaultMode: 0440}}
