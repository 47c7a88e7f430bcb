package users

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/users"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// get implements GetUser.
func get(ctx context.Context, scopes []scope, _ *pb.GetUserRequest) (*pb.UserSummary, error) {
	resp := &pb.UserSummary{}
	for _, sc := range scopes {
		summary, err := sc.summarize(ctx)
		if err != nil {
			return nil, fmt.Errorf("count the records in %s: %w", sc.area, err)
		}
		resp.Types = append(resp.Types, summary)
	}
	return resp, nil
}

func (sc scope) summarize(ctx context.Context) (*pb.UserTypeSummary, error) {
	containers, err := sc.containers(ctx)
	if err != nil {
		return nil, err
	}

	summary := &pb.UserTypeSummary{Type: string(sc.area), Restricted: sc.isRestricted()}
	for _, container := range containers {
		for _, kind := range sc.Kinds {
			n, err := count(ctx, kind, serve.User{ID: sc.user, Container: container})
			if err != nil {
				return nil, err
			}

			if n > 0 {
				summary.Records += uint32(n)
				summary.Counts = append(summary.Counts, &pb.UserRecordCount{Container: container, Kind: kind.Kind, Records: uint32(n)})
			}
		}
	}
	return summary, nil
}

func count(ctx context.Context, kind serve.UserRecords, u serve.User) (n int, _ error) {
	if kind.Count != nil {
		return kind.Count(ctx, u)
	}

	for cursor := ""; ; {
		records, next, err := kind.Export(ctx, u, cursor)
		if err != nil {
			return 0, err
		}

		n += len(records)
		if next == "" {
			return n, nil
		}
		cursor = next
	}
}

// position is where an export continues. Records are ordered by type, container and kind.
type position struct {
	Type      access.Area `json:"t"`
	Container string      `json:"c"`
	Kind      int         `json:"k"` // index in UserData.Kinds
	Cursor    string      `json:"p"` // of UserRecords.Export
}

func (p position) token() string {
	encoded, _ := json.Marshal(p) // cannot fail for strings and numbers
	return base64.RawURLEncoding.EncodeToString(encoded)
}

func parsePosition(token string) (p position, _ error) {
	const maxTokenBytes = 8 << 10
	encoded, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || len(token) > maxTokenBytes || json.Unmarshal(encoded, &p) != nil || p.Kind < 0 {
		return p, serve.ErrPageToken
	}
	return p, nil
}

// A page of an export ends once it has reached this size, in bytes, or has taken this long. It can exceed the size by one page of
// a data type.
const (
	exportPageBytes = 256 << 10
	exportPageTime  = 2 * time.Second
)

// exportPage collects the records of one response.
type exportPage struct {
	resp     *pb.UserExport
	bytes    int
	deadline time.Time
	// hasRead is set after the first read. A page does not end before that, so every call makes progress.
	hasRead bool
}

// export implements ExportUser.
func export(ctx context.Context, scopes []scope, req *pb.ExportUserRequest) (_ *pb.UserExport, err error) {
	page := &exportPage{resp: &pb.UserExport{}, deadline: time.Now().Add(exportPageTime)}
	for _, sc := range scopes {
		if sc.isRestricted() {
			page.resp.RestrictedTypes = append(page.resp.RestrictedTypes, string(sc.area))
		}
	}

	if restricted := page.resp.RestrictedTypes; len(restricted) > 0 && req.PageToken == "" {
		serve.Warnf(ctx, "in %s, the export covers only the containers that the client's grants match", serve.JoinWords(restricted, "and"))
	}

	from := position{Type: scopes[0].area}
	if req.PageToken != "" {
		if from, err = parsePosition(req.PageToken); err != nil {
			return nil, err
		}
	}

	first := slices.IndexFunc(scopes, func(sc scope) bool { return sc.area == from.Type })
	if first < 0 {
		return nil, serve.ErrPageToken
	}

	for _, sc := range scopes[first:] {
		if sc.area != from.Type {
			from = position{Type: sc.area}
		}

		if err := page.addType(ctx, sc, from); err != nil {
			return nil, fmt.Errorf("export %s: %w", sc.area, err)
		}
		if page.resp.NextPageToken != "" {
			break
		}
	}
	return page.resp, nil
}

// addType adds the records of a type, starting at a position. If the page fills up first, addType sets its NextPageToken.
func (p *exportPage) addType(ctx context.Context, sc scope, at position) error {
	containers, err := sc.containers(ctx)
	if err != nil {
		return err
	}

	// The position comes from the client, so it only selects among the containers that the client may read.
	first, _ := slices.BinarySearch(containers, at.Container)
	for _, container := range containers[first:] {
		if container != at.Container {
			at = position{Type: sc.area, Container: container}
		}

		for at.Kind < len(sc.Kinds) {
			if p.hasRead && (p.bytes >= exportPageBytes || time.Now().After(p.deadline)) {
				p.resp.NextPageToken = at.token()
				return nil
			}

			if at.Cursor, err = p.addRecords(ctx, sc, at); err != nil {
				return err
			}
			if at.Cursor == "" {
				at.Kind++
			}
		}
	}
	return nil
}

// addRecords adds the data type's page at a position, and returns the cursor of its next page.
func (p *exportPage) addRecords(ctx context.Context, sc scope, at position) (next string, _ error) {
	p.hasRead = true
	kind := sc.Kinds[at.Kind]
	records, next, err := kind.Export(ctx, serve.User{ID: sc.user, Container: at.Container}, at.Cursor)
	if err != nil {
		return "", err
	}

	for _, record := range records {
		data, err := toStruct(record)
		if err != nil {
			return "", err
		}

		p.resp.Records = append(p.resp.Records, &pb.UserRecord{Type: string(sc.area), Container: at.Container, Kind: kind.Kind, Data: data})
		p.bytes += proto.Size(data)
	}
	return next, nil
}

// toStruct converts a message to a Struct with the field names of the REST API.
func toStruct(m proto.Message) (*structpb.Struct, error) {
	encoded, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(m)
	if err != nil {
		return nil, err
	}

	data := &structpb.Struct{}
	return data, protojson.Unmarshal(encoded, data)
}
