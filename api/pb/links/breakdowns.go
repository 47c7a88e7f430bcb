package links

// Breakdowns iterates over the click counts of r by dimension, such as country or device. It yields each dimension's name and values.
func (r *StatsResponse) Breakdowns(yield func(name string, values []*StatsValue) bool) {
	_ = yield("country", r.Countries) && yield("device", r.Devices) && yield("browser", r.Browsers) &&
		yield("system", r.Systems) && yield("referrer", r.Referrers) && yield("language", r.Languages)
}
