package notifications

// TypeID identifies this data type in request frames and in stored data.
const TypeID = 11

// FrameSend is the operation number of Send in frames. Any shard accepts it.
const FrameSend = 1

// The delivery channels.
const (
	Push    = "push"
	Email   = "email"
	SMS     = "sms"
	Voice   = "voice"
	InApp   = "in_app"
	Webhook = "webhook"
)

// Channels returns all channels.
func Channels() []string { return []string{Push, Email, SMS, Voice, InApp, Webhook} }

// Any is the wildcard for the category or the channel of a Preference.
const Any = "*"

// Critical is the highest priority. A critical notification ignores quiet hours, and escalates until it is acknowledged.
const Critical = 5
