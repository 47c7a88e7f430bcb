package columnar

import (
	"errors"
	"fmt"
	"io"
	"iter"

	"github.com/parquet-go/parquet-go"

	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

var errUnknownLayout = errors.New("the file was not written by this version")

// File is an open Parquet file of events.
type File struct {
	rows   int
	chunks []parquet.ColumnChunk // index i holds column 1<<i
}

// Open reads the footer of a file written by Writer.Events.
func Open(r io.ReaderAt, size int64) (*File, error) {
	const buffer = 1 << 20
	f, err := parquet.OpenFile(r, size, parquet.SkipPageIndex(true), parquet.SkipBloomFilters(true), parquet.SkipMagicBytes(true),
		parquet.ReadBufferSize(buffer))
	if err != nil {
		return nil, fmt.Errorf("open a Parquet file: %w", err)
	}

	groups := f.RowGroups()
	if len(groups) != 1 || len(groups[0].ColumnChunks()) != len(event.ColumnNames()) {
		return nil, errUnknownLayout
	}
	return &File{int(f.NumRows()), groups[0].ColumnChunks()}, nil
}

// MayContain reports whether one of the ids may be a user id or an anonymous id in the file.
func (f *File) MayContain(ids []string) (bool, error) {
	for i, chunk := range f.chunks {
		if column := event.Columns(1 << i); column != event.UserID && column != event.AnonymousID {
			continue
		}

		filter := chunk.BloomFilter()
		if filter == nil {
			if leaf, ok := chunk.(*parquet.FileColumnChunk); ok && leaf.NullCount() == chunk.NumValues() {
				continue // a column without any id has no filter
			}
			return true, nil
		}

		for _, id := range ids {
			if has, err := filter.Check(parquet.ValueOf(id)); has || err != nil {
				return has, err
			}
		}
	}

	return false, nil
}

// Table holds the decoded values of selected columns of a file.
type Table struct {
	rows    int
	columns []*column
}

// column holds one value per row, using one of three value types.
type column struct {
	field    event.Columns
	texts    []string
	instants []int64
	flags    []bool
}

// Read decodes the given columns into memory.
func (f *File) Read(columns event.Columns) (*Table, error) {
	t := &Table{rows: f.rows}
	for i, chunk := range f.chunks {
		c := &column{field: 1 << i}
		if columns&c.field == 0 {
			continue
		}

		if err := c.read(chunk, f.rows); err != nil {
			return nil, fmt.Errorf("read the column %s of a Parquet file: %w", event.ColumnNames()[i], err)
		}
		t.columns = append(t.columns, c)
	}
	return t, nil
}

// All yields the events in file order. It reuses a single Event, in which the columns that were not read are empty.
func (t *Table) All() iter.Seq[*event.Event] {
	return func(yield func(*event.Event) bool) {
		var e event.Event
		for row := range t.rows {
			e = event.Event{}
			for _, c := range t.columns {
				switch {
				case c.texts != nil:
					*e.StringField(c.field) = c.texts[row]
				case c.instants != nil:
					*e.TimeField(c.field) = c.instants[row]
				default:
					e.Bot = c.flags[row]
				}
			}

			if !yield(&e) {
				return
			}
		}
	}
}

func (c *column) read(chunk parquet.ColumnChunk, rows int) error {
	switch chunk.Type().Kind() {
	case parquet.ByteArray:
		c.texts = make([]string, 0, rows)
	case parquet.Int64:
		c.instants = make([]int64, 0, rows)
	default:
	}

	pages := chunk.Pages()
	defer pages.Close()

	var dictionary []string
	for {
		page, err := pages.ReadPage()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		if dictionary == nil && page.Dictionary() != nil {
			dictionary = appendTexts(make([]string, 0, page.Dictionary().Len()), page.Dictionary().Page())
		}

		c.add(page, dictionary)
		parquet.Release(page)
	}

	if len(c.texts)+len(c.instants)+len(c.flags) != rows {
		return io.ErrUnexpectedEOF
	}
	return nil
}

// add reads values directly from a page's buffers, which is much faster than creating a parquet.Value for each.
func (c *column) add(page parquet.Page, dictionary []string) {
	data := page.Data()
	switch {
	case c.instants != nil:
		c.instants = append(c.instants, data.Int64()...)
	case c.texts == nil:
		bits := data.Boolean()
		for i := range page.NumValues() {
			c.flags = append(c.flags, bits[i/8]>>(i%8)&1 == 1)
		}
	case page.Dictionary() == nil:
		c.texts = appendTexts(c.texts, page)
	default:
		indexes := data.Int32()
		isDefined := page.DefinitionLevels()
		for i := range page.NumValues() {
			text := "" // for null, which has no index
			if len(isDefined) == 0 || isDefined[i] == 1 {
				text = dictionary[indexes[0]]
				indexes = indexes[1:]
			}
			c.texts = append(c.texts, text)
		}
	}
}

// appendTexts appends the values of a Parquet page that is not dictionary-encoded. The strings share one copy of the page's bytes.
func appendTexts(texts []string, page parquet.Page) []string {
	data := page.Data()
	bytes, offsets := data.ByteArray()
	all := string(bytes)
	for i := 1; i < len(offsets); i++ {
		texts = append(texts, all[offsets[i-1]:offsets[i]])
	}
	return texts
}
