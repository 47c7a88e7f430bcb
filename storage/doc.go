// Package storage is the state database of a node: one Pebble database in which each shard has its own range of keys.
//
// Commits are not synced, because the Raft log is the durable copy. Engine.Sync makes the state of all shards durable
// before their logs are truncated. After a crash, the database contains a prefix of all commits.
//
// This package and its subfolders are not an API: they change without notice. Use package client.
package storage
