package metrics

// TypeID is the number of the data type on disk.
const TypeID = 14

// HeaderDatabase names the database of a request over HTTP.
const HeaderDatabase = "X-Scope-OrgID"

// DefaultDatabase is used when a request names no database, unless the client has access to exactly one other database.
const DefaultDatabase = "default"

// The priorities of a class.
const (
	Normal = "normal"
	Low    = "low"
)

// The kinds of receivers.
const (
	Alertmanager = "alertmanager"
	Webhook      = "webhook"
)

// The states of rules and alerts.
const (
	Recording = "recording"
	Inactive  = "inactive"
	Pending   = "pending"
	Firing    = "firing"
)
