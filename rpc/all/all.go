// Package all lists all data types.
package all

import (
	"github.com/holdfastdb/holdfast/rpc/approvals"
	"github.com/holdfastdb/holdfast/rpc/audit"
	"github.com/holdfastdb/holdfast/rpc/backup"
	"github.com/holdfastdb/holdfast/rpc/flags"
	"github.com/holdfastdb/holdfast/rpc/keys"
	"github.com/holdfastdb/holdfast/rpc/limits"
	"github.com/holdfastdb/holdfast/rpc/links"
	"github.com/holdfastdb/holdfast/rpc/queues"
	"github.com/holdfastdb/holdfast/rpc/restore"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/sessions"
)

// Types lists the data types.
var Types = With(keys.Options{}, backup.Options{})

// With returns Types for a node with the given options.
func With(credentials keys.Options, backups backup.Options) []serve.Type {
	types := []serve.Type{limits.Type, sessions.Type, links.Type, flags.Type, queues.Type, approvals.Type, audit.Type, keys.Type(credentials)}
	return append(types, backup.Type(backups, types), restore.Type)
}
