// Package node is one Holdfast process. It opens the storage, the transport and the Raft groups that the catalog
// assigns to it, and forwards requests to the nodes that lead their groups.
//
// This package and its subfolders are not an API: they change without notice. Use package client.
package node
