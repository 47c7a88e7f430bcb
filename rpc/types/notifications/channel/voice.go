package channel

import (
	"strings"
	"sync"

	"golang.org/x/text/language"
)

// voiceLocales are the locales of Twilio's voices, for the languages whose most likely region is not the only one with a voice.
var voiceLocales = strings.Fields(`en-US en-GB en-AU en-IN en-IE en-NZ en-ZA es-ES es-MX es-US fr-FR fr-CA fr-BE de-DE de-AT
	nl-NL nl-BE pt-BR pt-PT zh-CN zh-HK zh-TW ar-AE`)

var voiceMatcher = sync.OnceValue(func() language.Matcher {
	tags := make([]language.Tag, len(voiceLocales))
	for i, locale := range voiceLocales {
		tags[i] = language.MustParse(locale)
	}
	return language.NewMatcher(tags)
})

// voiceLocale returns the locale in which Twilio reads a text, or "" if the text has no language. Twilio's voices need a region. If the
// text's language has none, the region comes from the user's language, or else is the most likely one.
func voiceLocale(textLanguage, userLanguage string) string {
	tag, err := language.Parse(textLanguage)
	if err != nil || tag.IsRoot() {
		return ""
	}

	base, _, region := tag.Raw()
	userTag := language.Make(userLanguage)
	if userBase, _, _ := userTag.Raw(); userBase == base && region == (language.Region{}) {
		tag = userTag
	}

	_, i, _ := voiceMatcher().Match(tag)
	if strings.HasPrefix(voiceLocales[i], base.String()+"-") {
		return voiceLocales[i]
	}

	// The other languages have one voice.
	likelyRegion, _ := language.Make(base.String()).Region()
	return base.String() + "-" + likelyRegion.String()
}
