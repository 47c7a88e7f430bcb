package notifications

import (
	"fmt"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

func TestExportsOfMailServicesAreRecognized(t *testing.T) {
	for name, c := range map[string]struct{ text, want string }{
		"addresses only":     {"ann@example.com\n", "1 ann@example.com manual 0 "},
		"SES without header": {"ann@example.com,COMPLAINT\n", "1 ann@example.com complained 0 "},
		"SES":                {"EmailAddress,Reason,LastUpdateTime\nann@example.com,BOUNCE,2023-11-14T22:13:20.5+00:00\n", "2 ann@example.com bounced 1700000000 "},
		"SendGrid":           {"status,reason,email,created\r\n5.1.1,\"550 no, never\",ann@example.com,1700000000\r\n", "2 ann@example.com manual 1700000000 550 no, never"},
		"Postmark": {
			"\ufeff\"Email Address\",Suppression Reason,Origin,Created At\nann@example.com,SpamComplaint,Recipient,2023-11-14T17:13:20-05:00\n",
			"2 ann@example.com complained 1700000000 ",
		},
	} {
		rows, err := readExport(c.text, &pb.Suppression{Reason: "manual"})
		if err != nil || len(rows) != 1 {
			t.Fatalf("%s: got %d rows and error %v", name, len(rows), err)
		}

		e := rows[0].entry
		if got := fmt.Sprintf("%d %s %s %d %s", rows[0].line, e.Address, e.Reason, e.CreatedAt.GetSeconds(), e.Detail); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestImportLosesNoAddressSilently(t *testing.T) {
	rows, err := readExport("email,phone\nann@example.com,+4930123456\n,+4930123457\n", &pb.Suppression{})
	if err != nil || len(rows) != 3 {
		t.Errorf("two columns of addresses: got %d rows and error %v, want 3 rows", len(rows), err)
	}

	if rows, err := readExport("email,reason\nann@example.com,\"550 no\nbob@example.com,550 no\n", &pb.Suppression{}); err == nil {
		t.Errorf("an unclosed quote: got %d rows, want an error", len(rows))
	}
}
