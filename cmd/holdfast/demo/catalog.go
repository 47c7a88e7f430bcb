package demo

import (
	"math/rand/v2"
	"strings"
)

// shopName is the name of the shop's activity project, autocomplete index and metric rules.
const shopName = "shop"

type product struct {
	title, category string
	price           int // in euros
}

// products returns the catalog, best sellers first.
func products() []product {
	return []product{
		{"Desk Lamp", "lighting", 39}, {"Espresso Cups", "kitchen", 18}, {"Wool Blanket", "bedroom", 79}, {"Cast Iron Pan", "kitchen", 45},
		{"Floor Lamp", "lighting", 129}, {"Linen Sheets", "bedroom", 95}, {"Oak Bookshelf", "furniture", 240}, {"Espresso Machine", "kitchen", 349},
		{"Desk Chair", "furniture", 189}, {"Standing Desk", "furniture", 420}, {"Lampshade", "lighting", 24}, {"Watering Can", "garden", 16},
		{"Garden Bench", "garden", 159}, {"Chef's Knife", "kitchen", 69}, {"Wall Clock", "furniture", 32}, {"Feather Pillow", "bedroom", 42},
	}
}

func (p product) slug() string {
	return strings.ToLower(strings.NewReplacer(" ", "-", "'", "").Replace(p.title))
}

// customers returns the users of the shop, the most active first.
func customers() []string {
	return strings.Fields("ann bob carla deniz emeka fatima goran hana ivan jun kofi lena mateo nora omar priya quinn rosa sven tara")
}

// browsers returns sample User-Agent header values.
func browsers() []string {
	return []string{
		"Mozilla/5.0 (iPhone; CPU iPhone OS 18_0 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/18.0 Mobile/15E148 Safari/604.1",
		"Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/130.0.0.0 Safari/537.36",
		"Mozilla/5.0 (X11; Linux x86_64; rv:132.0) Gecko/20100101 Firefox/132.0",
	}
}

// pickPopular returns a random item of a list, biased toward the front.
func pickPopular[T any](list []T) T { return list[min(rand.IntN(len(list)), rand.IntN(len(list)))] }

// oneIn reports true once in n calls on average.
func oneIn(n int) bool { return rand.IntN(n) == 0 }
