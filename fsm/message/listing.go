package message

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// maxListedBytes is the response size at which a shard stops adding rows to a ListResponse.
const maxListedBytes = 1 << 20

// ListRequest is the request of a ListQuery. It selects the first Limit rows with keys in [Lower, Upper).
type ListRequest struct {
	Lower, Upper string
	Limit        int
}

// Append appends the encoding.
func (r ListRequest) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(r.Limit))
	return wire.AppendText(wire.AppendText(dst, r.Lower), r.Upper)
}

// Decode decodes what Append encoded.
func (r *ListRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.Limit = int(d.Uint32())
	r.Lower = d.Text()
	r.Upper = d.Text()
	return d.Finish("range of keys")
}

// ListResponse is the response of a ListQuery.
type ListResponse struct {
	Rows []ListRow
	// More is true if the range has further rows in this shard.
	More bool
}

// ListRow is a key, without the prefix of its table, and the encoded row.
type ListRow struct{ Key, Value string }

// Append appends the encoding.
func (l ListResponse) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(append(dst, wire.Bit(l.More, 1)), uint64(len(l.Rows)))
	for _, row := range l.Rows {
		dst = wire.AppendText(wire.AppendText(dst, row.Key), row.Value)
	}
	return dst
}

// Decode decodes what Append encoded.
func (l *ListResponse) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	l.More = d.Byte() == 1

	l.Rows = make([]ListRow, d.Count(2))
	for i := range l.Rows {
		l.Rows[i].Key = d.Text()
		l.Rows[i].Value = d.Text()
	}
	return d.Finish("listed rows")
}

// ListQuery declares the query that returns a range of a table's rows. serve.List sends it to every shard to list the whole
// table. It skips expired rows.
func ListQuery[T any, P Pointer[T]](number uint8, name string, t Table[T, P]) fsm.Op {
	return fsm.QueryOp(number, name, func(v *fsm.View, req *ListRequest) (ListResponse, error) {
		var resp ListResponse
		size := 0
		err := t.each(v, t.key(req.Lower), t.key(req.Upper), func(k string, m P) bool {
			if len(resp.Rows) == req.Limit || size >= maxListedBytes {
				resp.More = true
				return false
			}

			value := body[T, P]{m}.Append(nil)
			resp.Rows = append(resp.Rows, ListRow{k, string(value)})
			size += len(k) + len(value)
			return true
		})
		return resp, err
	}).WholeShard()
}
