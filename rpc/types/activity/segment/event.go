package segment

import (
	"cmp"
	"crypto/rand"
	"iter"
	"net/netip"
	"slices"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// Sizes in bytes.
const (
	maxEvent = 32 << 10
	// MaxIDLength is the maximum length of an id or an event name.
	MaxIDLength = 256
	maxPath     = 1024

	maxAddress, maxAgent = 64, 512
)

// The reasons for rejecting an event. They never include the event's content.
const (
	reasonNoObject   = "it is not an object"
	reasonTooLarge   = "it has more than 32 KiB"
	reasonType       = "its type is not track, page, screen, identify, group or alias"
	reasonNoName     = "it has no name in the field event"
	reasonNoID       = "it has neither a usable userId nor an anonymousId"
	reasonLongID     = "its name or one of its ids has more than 256 bytes"
	reasonUserID     = "its userId contains * or a control character, or is . or .."
	reasonTimestamp  = "its timestamp is no time such as 2027-01-31T12:00:00Z"
	reasonProperties = "its properties or traits are not an object"
	reasonTooDeep    = "its properties are nested more than 32 levels deep"
)

// RequestInfo describes how a request arrived, and the project settings that apply to it.
type RequestInfo struct {
	// Received is in milliseconds since 1970.
	Received int64
	// Timestamp is the default event time, in milliseconds since 1970. 0 means Received.
	Timestamp int64
	// NoSkewCorrection disables the clock skew correction from sentAt. Imports set it.
	NoSkewCorrection bool
	// Type is the default event type.
	Type string
	// Address and Agent are the request's remote address and User-Agent header. They are attributed to the visitor only if
	// IsBrowser is true or the event sets context.direct.
	Address   netip.Addr
	Agent     string
	IsBrowser bool
	// MessageID is the default message id. If it is empty, events without an id get a random one.
	MessageID string

	Visitors       *visitor.Classifier
	DropProperties []string
}

// message holds the JSON members of an incoming event that Holdfast uses.
type message struct {
	kind, name, messageID, userID, anonymousID, previousID string
	timestamp, original, sentAt, receivedAt                gjson.Result
	title, category, groupID                               gjson.Result
	properties, traits, context                            gjson.Result
}

// Events yields each event with its rejection reason, or "" if it is valid. It reuses a single Event. For a rejected event, only
// the message id is valid.
func (r *Request) Events(a *RequestInfo) iter.Seq2[*event.Event, string] {
	return func(yield func(*event.Event, string) bool) {
		shared := readContext(r.context)
		skew := clockSkew(r.sentAt, a.Received)

		var e event.Event
		var m message
		for raw := range r.messages() {
			m.read(raw)
			e = event.Event{MessageID: m.messageID, Received: a.Received}
			if !r.sentAt.Exists() {
				skew = clockSkew(m.sentAt, a.Received)
			}

			reason := checkShape(raw)
			if reason == "" {
				reason = cmp.Or(m.setNames(&e, a), m.setTimes(&e, a, skew), m.setContent(&e, a, shared))
			}
			if reason == "" && e.MessageID == "" {
				e.MessageID = cmp.Or(a.MessageID, rand.Text())
			}
			if !yield(&e, reason) {
				return
			}
		}
	}
}

func checkShape(raw gjson.Result) (reason string) {
	switch {
	case !raw.IsObject():
		return reasonNoObject
	case len(raw.Raw) > maxEvent:
		return reasonTooLarge
	}
	return ""
}

func (m *message) read(raw gjson.Result) {
	*m = message{}
	for name, value := range raw.ForEach {
		switch name.Str {
		case "type":
			m.kind = value.Str
		case "event":
			m.name = idOf(value)
		case "messageId":
			m.messageID = idOf(value)
		case "userId":
			m.userID = idOf(value)
		case "anonymousId":
			m.anonymousID = idOf(value)
		case "previousId":
			m.previousID = idOf(value)
		case "timestamp":
			m.timestamp = value
		case "originalTimestamp":
			m.original = value
		case "sentAt":
			m.sentAt = value
		case "receivedAt":
			m.receivedAt = value
		case "name":
			m.title = value
		case "category":
			m.category = value
		case "groupId":
			m.groupID = value
		case "properties":
			m.properties = value
		case "traits":
			m.traits = value
		case "context":
			m.context = value
		}
	}
}

// idOf returns an id as a string. A numeric id keeps all its digits.
func idOf(value gjson.Result) string {
	if value.Type == gjson.Number {
		return value.Raw
	}
	return value.Str
}

// isPlaceholder reports whether id is a value that applications send when they have no id. Accepting it would merge many people
// into one.
func isPlaceholder(id string) bool {
	for _, placeholder := range [...]string{"", "null", "undefined", "anonymous", "guest", "0", "[object Object]"} {
		if strings.EqualFold(strings.TrimSpace(id), placeholder) {
			return true
		}
	}
	return id == "None" || id == "nil" || id == "NaN" // with other capitalization, these are real names
}

func (m *message) setNames(e *event.Event, a *RequestInfo) (reason string) {
	e.Type = cmp.Or(m.kind, a.Type)
	e.Name = m.name

	switch e.Type {
	case event.Track:
	case event.Page, event.Screen, event.Identify, event.Group, event.Alias:
		e.Name = e.Type
	default:
		return reasonType
	}

	e.AnonymousID = m.anonymousID
	if e.Type == event.Alias && !isPlaceholder(m.previousID) {
		e.AnonymousID = m.previousID
	}
	if !isPlaceholder(m.userID) {
		e.UserID = m.userID
	}
	if e.UserID != "" && isPlaceholder(e.AnonymousID) {
		e.AnonymousID = ""
	}

	switch {
	case strings.TrimSpace(e.Name) == "":
		return reasonNoName
	case e.DeviceID() == "":
		return reasonNoID
	case max(len(e.Name), len(e.MessageID), len(e.UserID), len(e.AnonymousID)) > MaxIDLength:
		return reasonLongID
	case e.UserID != "" && check.UserID("userId", e.UserID) != nil:
		return reasonUserID
	}
	return ""
}

// setTimes sets the device time and the corrected time, which adds skew milliseconds and is capped at the arrival time.
func (m *message) setTimes(e *event.Event, a *RequestInfo, skew int64) (reason string) {
	e.DeviceTime = cmp.Or(a.Timestamp, a.Received)
	e.Time = min(e.DeviceTime, a.Received)

	timestamp := m.timestamp
	if isAbsent(timestamp) {
		timestamp = m.original
	}
	if isAbsent(timestamp) && a.NoSkewCorrection {
		timestamp = m.receivedAt
	}
	if isAbsent(timestamp) {
		return ""
	}

	var ok bool
	if e.DeviceTime, ok = parseTime(timestamp); !ok {
		return reasonTimestamp
	}
	if a.NoSkewCorrection {
		skew = 0
	}

	e.Time = max(min(e.DeviceTime+skew, a.Received), 0)
	return ""
}

func (m *message) setContent(e *event.Event, a *RequestInfo, shared eventContext) (reason string) {
	if e.Properties, reason = CleanProperties(m.allProperties(e.Type), a.DropProperties); reason != "" {
		return reason
	}

	v := readContext(m.context)
	switch e.Type {
	case event.Page:
		v.path = cmp.Or(PathOf(cmp.Or(gjson.Get(e.Properties, "path").Str, gjson.Get(e.Properties, "url").Str)), v.path)
	case event.Screen:
		v.path = truncate(gjson.Get(e.Properties, "name").Str, maxPath)
	}

	if !slices.Contains(a.DropProperties, "path") {
		e.Path = cmp.Or(v.path, shared.path)
	}

	v.describe(e, a, shared)
	return ""
}

// allProperties returns the properties or traits, plus the event's top-level members that have no column of their own.
func (m *message) allProperties(kind string) string {
	switch kind {
	case event.Page, event.Screen:
		return withMember(withMember(m.properties.Raw, "category", m.category), "name", m.title)
	case event.Group:
		return withMember(m.traits.Raw, "groupId", m.groupID)
	case event.Identify:
		if isAbsent(m.traits) || m.traits.Raw == event.NoProperties { // RudderStack's clients put traits in the context
			return m.context.Get("traits").Raw
		}
		return m.traits.Raw
	}
	return m.properties.Raw
}

// eventContext is what the context of an event says about its visitor.
type eventContext struct {
	address, agent, path string
	isApp, isDirect      bool
}

// readContext truncates the values that it keeps, because all events of a batch may share one context.
func readContext(context gjson.Result) (v eventContext) {
	for name, value := range context.ForEach {
		switch name.Str {
		case "ip":
			v.address = truncate(value.Str, maxAddress)
		case "userAgent":
			v.agent = truncate(value.Str, maxAgent)
		case "page":
			v.path = PathOf(value.Get("path").Str)
		case "direct":
			v.isDirect = value.Type == gjson.True
		case "device":
			system := strings.ToLower(value.Get("type").Str)
			v.isApp = system == "ios" || system == "android"
		}
	}

	return v
}

func (v eventContext) describe(e *event.Event, a *RequestInfo, shared eventContext) {
	agent := cmp.Or(v.agent, shared.agent)
	var address netip.Addr
	if a.IsBrowser || v.isDirect || shared.isDirect {
		address, agent = a.Address, cmp.Or(agent, a.Agent)
	}

	if text := cmp.Or(v.address, shared.address); text != "" {
		address, _ = netip.ParseAddr(text) // an invalid address yields no country
	}

	Enrich(e, a.Visitors, address, agent)

	// A mobile app's user agent is that of its HTTP library, which may name no device.
	hasAppAgent := strings.Contains(agent, " CFNetwork/") || strings.HasPrefix(agent, "Dalvik/")
	isApp := v.isApp || shared.isApp || hasAppAgent
	if isApp && (e.Bot || e.DeviceType == "") {
		e.DeviceType = "mobile"
		e.Bot = false
	}
}

// Enrich sets the country, the device and the browser of an event whose user id is already set. If agent is empty, it sets only the
// country.
func Enrich(e *event.Event, visitors *visitor.Classifier, address netip.Addr, agent string) {
	e.Country = visitors.Country(address)
	if agent == "" {
		return
	}

	known := visitors.Agent(agent)
	e.DeviceType = known.Device
	e.Browser = known.Browser

	// Queries leave out the events of bots, so a guess is not enough: servers pass on the agents of their apps' HTTP libraries.
	e.Bot = known.Bot == visitor.Declared || (known.Bot == visitor.Suspected && e.UserID == "")
	if known.IsBot() && !e.Bot {
		e.DeviceType = ""
	}
}

// PathOf returns the path of a URL or of a request, without query and fragment.
func PathOf(url string) string {
	if end := strings.IndexAny(url, "?#"); end >= 0 {
		url = url[:end]
	}

	if _, rest, hasHost := strings.Cut(url, "://"); hasHost && !strings.HasPrefix(url, "/") {
		_, path, _ := strings.Cut(rest, "/")
		url = "/" + path
	}
	return truncate(url, maxPath)
}

func truncate(text string, maxBytes int) string {
	if len(text) > maxBytes {
		return strings.ToValidUTF8(text[:maxBytes], "")
	}
	return text
}
