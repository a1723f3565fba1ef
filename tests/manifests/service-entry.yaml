# The ServiceEntry from the workshop slides, changed from api.themoviedb.org to an HTTP server that the test runs.
apiVersion: networking.istio.io/v1alpha3
kind: ServiceEntry
metadata:
  name: movie-db
spec:
  hosts:
  - api.movies.example
  ports:
  - number: 80
    name: http
    protocol: HTTP
  resolution: DNS
  location: MESH_EXTERNAL
