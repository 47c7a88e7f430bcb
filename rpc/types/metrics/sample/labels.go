package sample

import (
	"encoding/binary"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// AppendLabel appends a label to the encoded labels of a series. Labels must be appended in sorted order, without __name__.
func AppendLabel(dst, name, value []byte) []byte {
	dst = append(binary.AppendUvarint(dst, uint64(len(name))), name...)
	return append(binary.AppendUvarint(dst, uint64(len(value))), value...)
}

// DecodeLabels decodes the labels of a series and adds metric as __name__.
func DecodeLabels(b *labels.ScratchBuilder, metric string, stored []byte) (labels.Labels, error) {
	b.Reset()
	b.Add(model.MetricNameLabel, metric)

	d := wire.NewDecoder(stored)
	for len(d.Rest()) > 0 && !d.Failed() {
		b.Add(d.Text(), d.Text())
	}

	if d.Failed() {
		return labels.EmptyLabels(), ErrCorrupt
	}

	b.Sort()
	return b.Labels(), nil
}
