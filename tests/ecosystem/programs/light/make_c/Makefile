answer: answer.o

answer.o: value.h

value.h:
	echo "#define VALUE 42" > $@
