# Settings of this node. Each flag of "holdfast start --help" is a key here.
# Edit this file, then run: systemctl enable --now holdfast

# Each node needs its own name.
#name: n1

# Choose one. Remove bootstrap after the first start: on an empty disk it would create a second cluster.
#bootstrap: true
#join: [10.0.0.1:7402]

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
