# CoreDNS for the names of Services, and of three hosts outside the cluster. It forwards no query.
# The program comes from the node, because an image would be large.
apiVersion: v1
kind: ServiceAccount
metadata: {name: coredns, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: coredns}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: coredns, namespace: kube-system}]
---
apiVersion: v1
kind: Pod
metadata: {name: coredns, namespace: kube-system, labels: {app: coredns}}
spec:
  nodeName: node1
  serviceAccountName: coredns
  containers:
    - name: coredns
      image: weave.test/tools:1
      imagePullPolicy: Never
      command:
        - sh
        - -c
        - |
          echo '. {
            errors
            kubernetes cluster.local
            hosts {
              198.18.0.1 api.example.test
              198.18.0.2 www.example.test
              198.18.0.3 other.test
              fallthrough
            }
          }' > Corefile && exec /programs/coredns
      readinessProbe: {tcpSocket: {port: 53}, periodSeconds: 1}
      volumeMounts: [{name: programs, mountPath: /programs, readOnly: true}]
  volumes: [{name: programs, hostPath: {path: /run/programs}}]
---
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec:
  clusterIP: 10.96.0.10
  selector: {app: coredns}
  ports: [{name: udp, port: 53, protocol: UDP}, {name: tcp, port: 53, protocol: TCP}]
