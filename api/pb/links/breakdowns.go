package links

// Breakdowns is an iterator over the breakdowns of r and their names.
func (r *StatsResponse) Breakdowns(yield func(name string, values []*StatsValue) bool) {
	_ = yield("country", r.Countries) && yield("device", r.Devices) && yield("browser", r.Browsers) &&
		yield("system", r.Systems) && yield("referrer", r.Referrers) && yield("language", r.Languages)
}
