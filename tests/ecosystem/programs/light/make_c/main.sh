make --silent --jobs 2
./answer
make --question && echo "up to date"
