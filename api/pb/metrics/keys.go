package metrics

// TypeID is the number of the data type on disk.
const TypeID = 14

// HeaderDatabase names the database of a request over HTTP.
const HeaderDatabase = "X-Scope-OrgID"

// DefaultDatabase is for requests that name no database, unless the caller may use only another one.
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
