package notifications

import (
	"cmp"
	"encoding/csv"
	"errors"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

// exportRow is an entry of an exported suppression list, with its line number.
type exportRow struct {
	line  int
	entry *pb.Suppression
}

// exportColumns maps the headers that mail services use, after simplify, to the fields of an entry.
var exportColumns = map[string]string{
	"address": "address", "email": "address", "emailaddress": "address", "recipient": "address", "phone": "address", "phonenumber": "address",
	"reason": "reason", "suppressionreason": "reason", "type": "reason",
	"created": "time", "createdat": "time", "lastupdatetime": "time", "date": "time",
	"channel": "channel", "scope": "scope", "detail": "detail",
}

// exportReasons maps the reasons that mail services use, after simplify, to ours.
var exportReasons = map[string]string{
	"bounce": "bounced", "bounced": "bounced", "hardbounce": "bounced",
	"complaint": "complained", "complained": "complained", "spamcomplaint": "complained", "spamreport": "complained",
	"unsubscribe": "unsubscribed", "unsubscribed": "unsubscribed",
	"manual": "manual", "manualsuppression": "manual", "gone": "gone", "stopped": "stopped",
}

var separators = strings.NewReplacer(" ", "", "_", "", "-", "")

// simplify returns a name in lower case and without separators, so that "Email Address" equals "email_address".
func simplify(name string) string { return separators.Replace(strings.ToLower(name)) }

// readExport parses a suppression list in CSV format. The reason, channel and scope of defaults apply to lines that lack them.
func readExport(text string, defaults *pb.Suppression) (rows []exportRow, _ error) {
	// LazyQuotes stays off. With it, a misplaced quote would turn the following lines into one field, and their addresses would be lost.
	reader := csv.NewReader(strings.NewReader(strings.TrimPrefix(text, "\ufeff")))
	reader.FieldsPerRecord = -1

	columns := []string{"address", "reason", "time"} // without a header, as in the bulk import format of Amazon SES
	for isFirst := true; ; isFirst = false {
		record, err := reader.Read()
		if errors.Is(err, io.EOF) {
			return rows, nil
		}
		if err != nil {
			return nil, err
		}

		if isFirst {
			if header := parseHeader(record); slices.Contains(header, "address") {
				columns = header
				continue
			}
		}

		// A line can have several addresses, such as an e-mail address and a phone number.
		line, _ := reader.FieldPos(0)
		for _, address := range addressesIn(record, columns) {
			entry := parseRecord(record, columns, defaults)
			entry.Address = address
			rows = append(rows, exportRow{line, entry})
		}
	}
}

// parseHeader returns the field for each column, or "" for an unknown one.
func parseHeader(record []string) (columns []string) {
	for _, name := range record {
		columns = append(columns, exportColumns[simplify(name)])
	}
	return columns
}

// addressesIn returns the values of a record's address columns. If it has none, the result is one empty address, so that the line is
// reported as invalid.
func addressesIn(record, columns []string) (addresses []string) {
	for i, value := range record[:min(len(record), len(columns))] {
		if address := cleanField(value); columns[i] == "address" && address != "" {
			addresses = append(addresses, address)
		}
	}

	if len(addresses) == 0 {
		return []string{""}
	}
	return addresses
}

func cleanField(value string) string { return strings.ToValidUTF8(strings.TrimSpace(value), "\ufffd") }

// parseRecord returns the entry of a record, without an address.
func parseRecord(record, columns []string, defaults *pb.Suppression) *pb.Suppression {
	field := func(name string) string {
		if i := slices.Index(columns, name); i >= 0 && i < len(record) {
			return cleanField(record[i])
		}
		return ""
	}

	entry := &pb.Suppression{
		Channel:   cmp.Or(field("channel"), defaults.Channel),
		Scope:     cmp.Or(field("scope"), defaults.Scope),
		Reason:    exportReasons[simplify(field("reason"))],
		Detail:    field("detail"),
		CreatedAt: parseExportTime(field("time")),
	}

	// SendGrid has one file for each kind of suppression, and its column "reason" holds the response of the receiving server.
	if entry.Reason == "" {
		entry.Reason = defaults.Reason
		entry.Detail = cmp.Or(entry.Detail, field("reason"))
	}
	return entry
}

// parseExportTime parses Unix seconds or a common date format. It returns nil otherwise, because an unreadable time is no reason to
// leave an address unprotected.
func parseExportTime(text string) *timestamppb.Timestamp {
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil {
		return timestamppb.New(time.Unix(int64(seconds), 0))
	}

	for _, layout := range []string{time.RFC3339, time.DateTime, time.DateTime + " MST", time.DateTime + " -0700", "2006-01-02T15:04:05", time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			return timestamppb.New(t)
		}
	}
	return nil
}
