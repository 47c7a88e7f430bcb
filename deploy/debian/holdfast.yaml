# Settings of this node. Each flag of "holdfast start --help" is a key here.
# Edit this file, then run: systemctl enable --now holdfast

# Each node needs its own name.
#name: n1

# The same on all nodes: the gossip address of each, and the node that bootstraps the cluster when all of them respond.
# A single node needs bootstrap: true instead. Remove that before you add another node.
#join: [10.0.0.1:7402, 10.0.0.2:7402, 10.0.0.3:7402]
#founder: n1

# Other users of this machine need credentials too. Without admin_key_file, the first key is printed to the journal.
auth: true
#admin_key_file: /etc/holdfast/admin.key

# To serve other machines. The user holdfast must be able to read the files.
#tls_dir: /etc/holdfast/tls
#advertise: 10.0.0.2
#grpc: ":7400"
#http: ":7480"
#peer: ":7401"
#gossip: ":7402"

# To serve Redis clients. Their password is an API key.
#redis: ":6379"
