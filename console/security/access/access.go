// Package access is the console's section for keys, logins, roles, the audit log and approvals.
package access

import (
	"embed"
	"html/template"
	"path"
	"strings"

	"github.com/holdfastdb/holdfast/console/ui/page"
)

//go:embed *.html
var templates embed.FS

// Section returns the Access section. It sets no Area, so it is listed for all users, because every user has roles and logins and
// may need to approve changes.
func Section() page.Section {
	return page.Section{
		Title: "Access", Templates: templates, Search: searchKeys,
		Funcs: template.FuncMap{"keyState": keyState, "keyURL": keyURL, "tone": badgeClass, "base": path.Base, "words": strings.Fields},
		Views: []page.View{
			{Path: "keys", Title: "Keys", Template: "keys", Tab: true, Live: page.Catalog, Load: listKeys},
			{Path: "key", Title: "Key", Template: "key", Live: page.Catalog, Load: showKey},
			{Path: "logins", Title: "Logins", Template: "logins", Tab: true, Live: page.EverySecond, Load: listLogins},
			{Path: "roles", Title: "Roles", Template: "roles", Tab: true, Load: showRoles},
			{Path: "audit", Title: "Audit log", Template: "audit", Tab: true, Load: listRecords},
			{Path: "audit-retention", Title: "Audit log retention", Template: "retention", Load: showRetention},
			{Path: "approvals", Title: "Approvals", Template: "approvals", Tab: true, Live: page.EverySecond, Load: listApprovals},
			{Path: "approval", Title: "Request", Template: "approval", Live: page.EverySecond, Load: showApproval},
			{Path: "protections", Title: "Protections", Template: "protections", Tab: true, Live: page.EverySecond, Load: listProtections},
		},
		Actions: []page.Action{
			{Path: "key-create", Plan: planCreate, Do: createKey},
			{Path: "key-rotate", Plan: planRotate, Do: rotateKey},
			{Path: "key-revoke", Plan: planRevoke, Do: revokeKey},
			{Path: "login-end", Do: endLogin},
			{Path: "audit-retain", Plan: planRetention, Do: setRetention},
			{Path: "approval-approve", Do: approve},
			{Path: "approval-reject", Do: reject},
			{Path: "protection-add", Plan: planProtect, Do: protect},
			{Path: "protection-remove", Do: unprotect},
		},
	}
}

// badgeClass returns the badge's CSS class for the state of a key or approval request, or for the outcome of a call.
func badgeClass(state string) string {
	switch state {
	case "valid", "applied", "OK":
		return "ok"
	case "rotating", "applying", "STARTED", "APPROVAL_REQUIRED":
		return "info"
	case "expires soon", "pending", "unknown", "PARTIAL":
		return "warn"
	case "revoked", "expired", "rejected":
		return ""
	}
	return "bad"
}

// flags returns a command-line flag for each non-empty form field. A checked checkbox has the value "true".
func flags(r *page.Request, fields ...string) (args []string) {
	for _, name := range fields {
		if value := r.Get(name); value == "true" {
			args = append(args, "--"+name+"=true")
		} else if value != "" {
			args = append(args, "--"+name, value)
		}
	}
	return args
}

// command returns the equivalent command line: words, followed by the flags for the given form fields.
func command(r *page.Request, words []string, fields ...string) string {
	return page.Command(append(words, flags(r, fields...)...)...)
}
