"""How people read results: queries, SQL, the API, the web page and alerts."""
