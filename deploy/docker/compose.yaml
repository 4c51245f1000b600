# Three Forky Pig nodes on one machine: docs/docker.md.
name: forkypig

# No service depends on another. Compose then stops all at once, while they still have the majority to suspend their VMs.
x-node: &node
  image: ${FORKYPIG_IMAGE:-localhost/forkypig}
  pull_policy: never
  stop_grace_period: 5m
  # For KVM and full confinement, remove the comment signs:
  # devices: [/dev/kvm, /dev/fuse]
  # cap_add: [SYS_ADMIN, NET_ADMIN, SYS_PTRACE, SYS_NICE]
  # security_opt: [seccomp=unconfined, apparmor=unconfined]

services:
  node1:
    <<: *node
    environment:
      FP_NAME: node1
      FP_ADVERTISE: node1:7400
      FP_INVITE: /tokens/node2 /tokens/node3
    ports: ["127.0.0.1:7480:7480"]
    volumes: ["node1:/var/lib/fpagent", "tokens:/tokens"]
  node2:
    <<: *node
    environment:
      FP_NAME: node2
      FP_ADVERTISE: node2:7400
      FP_TOKEN_FILE: /tokens/node2
    volumes: ["node2:/var/lib/fpagent", "tokens:/tokens:ro"]
  node3:
    <<: *node
    environment:
      FP_NAME: node3
      FP_ADVERTISE: node3:7400
      FP_TOKEN_FILE: /tokens/node3
    volumes: ["node3:/var/lib/fpagent", "tokens:/tokens:ro"]

volumes:
  node1:
  node2:
  node3:
  tokens:
