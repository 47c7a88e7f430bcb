package audit

import (
	"cmp"
	"path"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	approvalspb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// NewApproval returns the "holdfast approval" command.
func NewApproval(c *cli.CLI) *cobra.Command {
	const service, example = "holdfast.approvals.v1.Approvals/", "  holdfast approval "
	protectionFields := []string{"kind", "pattern"}
	idArg := []string{"id"}

	columns := []string{"id", "state", "target", "person", "created_at", "decided_by"}
	reasonFlag := cli.Help{"reason": "the reason for the decision"}
	return c.CommandGroup("approval", "Require a second person for changes to flags and policies",
		cli.RPCCommand{
			Use: "protect KIND PATTERN", Short: "Protect a name or a prefix; KIND is flag, policy, envoy or session-policy",
			Example: example + "protect flag 'shop/prod/*'\n" + example + "protect policy login",
			Method:  service + "Protect", Args: protectionFields, Columns: protectionFields,
		},
		cli.RPCCommand{
			Use: "unprotect KIND PATTERN", Short: "Request the removal of a protection", Example: example + "unprotect policy login",
			Method: service + "Unprotect", Args: protectionFields, Columns: protectionFields,
		},
		cli.RPCCommand{Use: "protections", Short: "List the protections", Example: example + "protections", Method: service + "ListProtections", Columns: protectionFields},
		cli.RPCCommand{
			Use: "list", Short: "List the requests, newest first", Example: example + "list --state pending",
			Method: service + "ListApprovals", Flags: cli.Help{"state": "pending, applying, applied, rejected, expired, failed or unknown"}, Columns: columns,
		},
		cli.RPCCommand{
			Use: "get ID", Short: "Show what a request changes; -o json includes the whole request", Example: example + "get 7",
			Method: service + "GetApproval", Args: idArg, Table: approvalTable,
		},
		cli.RPCCommand{
			Use: "approve ID", Short: "Approve and apply another person's request", Example: example + "approve 7",
			Method: service + "Approve", Args: idArg, Flags: reasonFlag, Columns: columns,
		},
		cli.RPCCommand{
			Use: "reject ID", Short: "Reject or withdraw a request", Example: example + "reject 7 --reason 'not before the release'",
			Method: service + "Reject", Args: idArg, Flags: reasonFlag, Columns: columns,
		},
	)
}

func approvalTable(response proto.Message) *cli.Table {
	a := response.(*approvalspb.Approval)
	t := &cli.Table{}
	t.Add("state", a.State)
	t.Add("operation", path.Base(a.Method))
	t.Add("protected", a.Target)
	t.Add("requested by", a.Person+" ("+a.Principal+")")
	t.Add("approver needs", strings.Join(a.Needs, ", "))

	if a.DecidedBy == "" {
		t.Add("expires", a.ExpiresAt.AsTime().Format(time.RFC3339))
	} else {
		t.Add("decided by", strings.TrimSuffix(a.DecidedBy+": "+a.Reason, ": "))
	}

	for _, d := range a.Differences {
		t.Add("change", strings.TrimSpace(d.Target+" "+d.Path)+": "+cmp.Or(d.Before, "(none)")+" → "+cmp.Or(d.After, "(none)"))
	}

	if a.Incomplete {
		t.Add("warning", "there are more changes: read the whole request with -o json")
	}
	return t
}
