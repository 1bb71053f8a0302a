# Only web may connect to api, and only api to db. The namespace is the name of the project.
# web has no policy, because its port is public.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: api, namespace: shop}
spec:
  podSelector: {matchLabels: {com.docker.compose.service: api}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {matchLabels: {com.docker.compose.service: web}}}]
    ports: [{port: 8000}]
  egress:
  - to: [{podSelector: {matchLabels: {com.docker.compose.service: db}}}]
    ports: [{port: 6379}]
  # The agent's DNS server, on every node.
  - to: [{ipBlock: {cidr: 169.254.67.83/32}}]
    ports: [{protocol: UDP, port: 53}, {protocol: TCP, port: 53}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {com.docker.compose.service: db}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {matchLabels: {com.docker.compose.service: api}}}]
    ports: [{port: 6379}]
