package audit

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const hidden = "(hidden)"

// A text is hidden unless one of these lists has its field, so a new field cannot leak.
var (
	// plainFields have names, settings and reasons, which administrators choose.
	plainFields = strings.Fields(`action after_id algorithm alias area audience backup_id calendar clear control created_after created_before
		created_by cron domain effective_from effective_to env envs grants id ip_binding issuer job_id key key_id kind max_clicks
		metrics name node on_burst on_device_change on_limit on_network_change on_two_networks on_unavailable operation outcome owner
		pattern policy_id project protocol queue rate_policy reason reasons scope service shard short_code split state
		takedown_reason task_id task_ids time_zone to_env type types variant who zone`)
	// personalFields identify users. They get pseudonyms.
	personalFields = strings.Fields("client_id client_ids except login session_id subject user_id workflow_id")
	// ruleFields are the plain fields in definitions of flags and segments.
	ruleFields = strings.Fields("$ref defaultVariant killed_variant offVariant split state var variant")
	// freeFields have objects with any keys.
	freeFields = strings.Fields("metadata requires trace_context")
	// targetFields name the target of a request, in this order.
	targetFields = []protoreflect.Name{
		"project", "env", "key", "name", "policy_id", "queue", "task_id", "job_id", "workflow_id", "domain", "short_code", "user_id",
		"client_id", "session_id", "shard", "node", "pattern", "id",
	}

	// secrets finds keys and tokens that were put into the wrong field.
	secrets = regexp.MustCompile(`(hf[cksr]_|whsec_|eyJ)[\w+/=.-]{16,}`)
	// envoySetting matches the lines of Envoy's configuration that cannot name a client.
	envoySetting = regexp.MustCompile(`^[ -]*(domain|key|descriptors|rate_limit|unit|requests_per_unit|unlimited|shadow_mode): *[\w-]*$`)
)

// redactor removes secrets and personal values.
type redactor struct {
	salt  string
	rules bool // the values are definitions of flags or segments
}

func (s *service) redactor() redactor {
	c := &s.Node.Topology().Cluster
	return redactor{salt: clusterid.Parse(cmp.Or(c.AuditOrigin, c.ID)).Origin} // pseudonyms outlive restores and recoveries
}

// clean returns a copy of a text that is short, valid UTF-8 and free of known kinds of secrets.
func clean(text string) string {
	return strings.ToValidUTF8(secrets.ReplaceAllString(text[:min(len(text), serve.MaxField)], hidden), "?")
}

func (r redactor) pseudonym(id string) string {
	if id == "" || id == "*" {
		return id
	}
	return fmt.Sprintf("#%.8x", sha256.Sum256([]byte(r.salt+"\x00"+id)))
}

func (r redactor) target(c *serve.Call) string {
	if q := c.HTTPRequest; q != nil {
		return clean(q.PathValue("key"))
	}
	if c.Request == nil && c.Area == access.Flags { // the names of other areas may be personal
		return clean(strings.Join(c.Names, ", "))
	}
	if c.Request == nil {
		return ""
	}
	var parts []string
	q := c.Request.ProtoReflect()
	for _, name := range targetFields {
		text := textOf(q, name)
		if name == "env" && fieldOf(q, name) != nil {
			text = cmp.Or(text, "default")
		}
		if text != "" {
			parts = append(parts, r.text(string(name), text))
		}
	}
	return clean(strings.Join(parts, "/"))
}

// json redacts the value at a JSON pointer.
func (r redactor) json(pointer, text string) string {
	d := json.NewDecoder(strings.NewReader(text))
	d.UseNumber()
	var v any
	if d.Decode(&v) != nil {
		return ""
	}
	return change.JSON(r.value(strings.Split(pointer, "/"), v))
}

// isFree reports whether callers choose the keys below a path. Paths begin with an empty part.
func isFree(path []string) bool {
	return (len(path) > 2 && path[1] == "variants") || slices.ContainsFunc(path, func(part string) bool { return slices.Contains(freeFields, part) })
}

// path cuts a JSON pointer where free keys begin.
func (redactor) path(pointer string) string {
	parts := strings.Split(pointer, "/")
	for isFree(parts[:len(parts)-1]) {
		parts = parts[:len(parts)-1]
	}
	return clean(strings.Join(parts, "/"))
}

func (r redactor) value(path []string, value any) any {
	switch v := value.(type) {
	case bool, nil:
		return v
	case json.Number:
		isVariant := len(path) == 3 && path[1] == "variants"
		if f, _ := v.Float64(); r.rules && !isVariant && (f < 0 || f > 100) { // not a percentage, so perhaps a user's id
			return hidden
		}
		return v
	}
	if isFree(path) {
		return hidden
	}
	switch v := value.(type) {
	case map[string]any:
		for name := range v {
			v[name] = r.value(append(path, name), v[name])
		}
	case []any:
		for i := range v {
			v[i] = r.value(append(path, "0"), v[i])
		}
	case string:
		field := path[len(path)-1]
		if isIndex := strings.Trim(field, "0123456789") == ""; isIndex && len(path) > 1 && !r.rules {
			field = path[len(path)-2]
		}
		return r.text(field, v)
	}
	return value
}

func (r redactor) text(field, text string) string {
	switch {
	case text == "", r.rules && slices.Contains(ruleFields, field):
		return clean(text)
	case r.rules:
	case slices.Contains(plainFields, field), strings.HasSuffix(field, "_at"), field == "lines" && envoySetting.MatchString(text):
		return clean(text)
	case slices.Contains(personalFields, field):
		return r.pseudonym(text)
	case strings.HasSuffix(field, "url"):
		if u, err := url.Parse(text); err == nil && u.Host != "" {
			return clean(u.Scheme + "://" + u.Host + "/" + hidden)
		}
	}
	return hidden
}
