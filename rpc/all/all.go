// Package all lists all data types.
package all

import (
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/operations/backup"
	"github.com/holdfastdb/holdfast/rpc/operations/restore"
	"github.com/holdfastdb/holdfast/rpc/operations/users"
	"github.com/holdfastdb/holdfast/rpc/security/approvals"
	"github.com/holdfastdb/holdfast/rpc/security/audit"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/public"
	"github.com/holdfastdb/holdfast/rpc/types/activity"
	"github.com/holdfastdb/holdfast/rpc/types/counters"
	"github.com/holdfastdb/holdfast/rpc/types/files"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
	"github.com/holdfastdb/holdfast/rpc/types/kv"
	"github.com/holdfastdb/holdfast/rpc/types/kv/redis"
	"github.com/holdfastdb/holdfast/rpc/types/limits"
	"github.com/holdfastdb/holdfast/rpc/types/links"
	"github.com/holdfastdb/holdfast/rpc/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/notifications"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
	"github.com/holdfastdb/holdfast/rpc/types/queues/beanstalk"
	"github.com/holdfastdb/holdfast/rpc/types/queues/sqs"
	"github.com/holdfastdb/holdfast/rpc/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/types/suggest"
)

// Types lists the data types.
var Types = With(keys.Options{}, backup.Options{})

// With is like Types, but with the given options for API keys and backups.
func With(credentials keys.Options, backups backup.Options) serve.Types {
	types := serve.Types{
		limits.Type,
		sessions.Type,
		links.Type,
		flags.Type,
		queues.Type, beanstalk.Type, sqs.Type,
		counters.Type,
		notifications.Type, public.Type,
		files.Type, blobs.Type,
		activity.Type,
		metrics.Type,
		suggest.Type,
		kv.Type, redis.Type,
		users.Type, approvals.Type, audit.Type, keys.Type(credentials),
	}

	return append(types, backup.Type(backups, types), restore.Type)
}
