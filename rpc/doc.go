// Package rpc implements the interfaces of a node for clients: gRPC, REST and the streams of SDKs, for all data types.
//
// Requests are validated here, because state machines trust the commands in the log.
//
// This package and its subfolders are not an API: they change without notice. Use package client.
package rpc
